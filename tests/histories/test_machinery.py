"""The search repeats itself, notices a bug, and leaves the real clock behind."""

import time
from datetime import timedelta
from unittest import mock

from django.test import TransactionTestCase, tag
from django.utils import timezone

from django_nobroker import Job, Queue
from django_nobroker.clock import monotonic

from .actions import Call
from .base import HistoryTestCase
from .clock import Clock
from .project import DAY
from .search import FEATURES, Dice, play_seed, replay, report, shrink


def starts(history):
    return [(run.job.name, run.started_at) for run in history.ledger.runs]


@tag("locks")
class ClockTests(TransactionTestCase):
    def test_delayed_job_is_due_when_the_clock_has_advanced(self):
        with Clock().installed() as clock:
            job = Queue().enqueue(1, delay=DAY)
            self.assertEqual(Queue().lease(), [])
            clock.advance(DAY)
            self.assertEqual(Queue().lease(), [job])

    def test_real_time_returns_afterwards(self):
        with Clock().installed() as clock:
            self.assertEqual(monotonic(), clock.now)
        self.assertIs(monotonic.func, time.monotonic)
        Queue().enqueue(1)
        self.assertGreater(Job.objects.get().created_at, timezone.now() - timedelta(days=1))


class SeedTests(HistoryTestCase):
    @tag("exhaustive")
    def test_seed_and_its_calls_give_the_same_history_again(self):
        first = play_seed(self.clock, 1)
        self.assertTrue(starts(first))
        for again in (play_seed(self.clock, 1), replay(self.clock, first.played)):
            self.assertEqual(again.played, first.played)
            self.assertEqual(starts(again), starts(first))

    def test_forced_features_are_used(self):
        self.assertLess(len(Dice(1, None, forced=()).features), len(FEATURES))
        self.assertCountEqual(Dice(1, None, forced=FEATURES).features, FEATURES)

    def test_unknown_feature_raises(self):
        with self.assertRaisesMessage(LookupError, "['uniqe']"):
            play_seed(self.clock, 1, ["uniqe"])


class LedgerTests(HistoryTestCase):
    def test_message_wakes_job_whose_lease_was_lost_before_its_wait_timed_out(self):
        calls = [
            Call("enqueue", {"name": "job1", "checkpoint": "receive or time out"}),
            Call("work", {}),
            Call("wait", {"seconds": 70}),
            Call("work", {"stall": True}),
            Call("send", {"who": "job1", "value": "yes"}),
        ]
        self.assertIsNone(replay(self.clock, calls).breach)

    def test_cancelled_batch_leaves_job_that_a_deleted_dependant_has_released(self):
        calls = [
            Call("enqueue", {"name": "job1", "batch": True, "delay": 100}),
            Call("enqueue", {"name": "job2", "after_ended": ("batch of job1",)}),
            Call("enqueue", {"name": "job3", "after_ended": ("job2",), "outcomes": ("Snooze",)}),
            Call("delete", {"who": "job2"}),
            Call("work", {}),
            Call("cancel_group", {"group": "batch of job1"}),
        ]
        self.assertIsNone(replay(self.clock, calls).breach)


class FailureTests(HistoryTestCase):
    calls = [
        Call("enqueue", {"name": "job1", "priority": 5}),
        Call("wait", {"seconds": 35}),
        Call("pause", {"key": "shop-a"}),
        Call("enqueue", {"name": "job2"}),
        Call("lease", {"count": 3}),
    ]

    def test_bug_is_reported_with_its_seed_and_a_shrunk_history(self):
        self.assertIsNone(replay(self.clock, self.calls).breach)
        with mock.patch.object(Queue, "pause"):
            history = shrink(replay(self.clock, self.calls))
        text = report(history, 7, ["pause"])
        self.assertIn(
            "Seed 7 fails with paused_job_does_not_start:\n"
            "    enqueue(name='job1')\n"
            "    pause(key='shop-a')\n"
            "    lease()\n",
            text,
        )
        self.assertIn("HISTORIES=1 HISTORIES_SEED=7 HISTORIES_WITH=pause python3", text)

    def test_breach_inside_a_worker_fails_the_history(self):
        with mock.patch.object(Queue, "pause"):
            history = replay(self.clock, [*self.calls[:-1], Call("work", {})])
        self.assertEqual(history.breach.name, "paused_job_does_not_start")

    def test_unexpected_exception_fails_the_history(self):
        with mock.patch.object(Queue, "pause", side_effect=ZeroDivisionError):
            history = replay(self.clock, self.calls)
        self.assertTrue(history.has_failed)
        self.assertEqual(history.breach.name, "ZeroDivisionError")
