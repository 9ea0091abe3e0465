"""The search repeats itself, notices a bug, and leaves the real clock behind."""

import time
from datetime import timedelta
from unittest import mock

from django.test import TransactionTestCase, tag
from django.utils import timezone

from django_nobroker import Job, Queue
from django_nobroker.db.clock import monotonic

from .actions import Call
from .base import HistoryTestCase
from .clock import EPOCH, Clock
from .project import DAY
from .search import FEATURES, Dice, Tally, play_seed, replay, report, shrink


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

    @tag("lengthy")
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

    @tag("lengthy")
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
        self.assertIn(
            "HISTORIES=1 HISTORIES_SEED=7 HISTORIES_WITH=pause HISTORIES_STRICT=1 python3", text
        )

    def test_breach_inside_a_worker_fails_the_history(self):
        with mock.patch.object(Queue, "pause"):
            history = replay(self.clock, [*self.calls[:-1], Call("work", {})])
        self.assertEqual(history.breach.name, "paused_job_does_not_start")

    def test_unexpected_exception_fails_the_history(self):
        with mock.patch.object(Queue, "pause", side_effect=ZeroDivisionError):
            history = replay(self.clock, self.calls)
        self.assertTrue(history.has_failed)
        self.assertEqual(history.breach.name, "ZeroDivisionError")


class MildFindingTests(HistoryTestCase):
    def play_with_wrong_delay(self, seconds, *calls, is_strict=False):
        """Enqueue a job without the delay that the history asks for."""
        calls = [Call("enqueue", {"name": "job1", "delay": seconds}), *calls]
        with mock.patch.object(self.clock, "ahead", return_value=None):
            return replay(self.clock, calls, is_strict=is_strict)

    def test_mild_finding_fails_a_strict_history(self):
        history = self.play_with_wrong_delay(20, is_strict=True)
        self.assertTrue(history.has_failed)
        self.assertEqual(history.breach.name, "waiting_job_is_due_at_the_time_asked_for")

    def test_mild_finding_is_counted_once_for_each_history(self):
        history = self.play_with_wrong_delay(20, Call("wait", {}), Call("lease", {}))
        self.assertIsNone(history.breach)
        tally = Tally()
        tally.add(7, history)
        tally.add(8, history)
        self.assertIn(" 2 job_does_not_start_early, such as seed 7", str(tally))
        self.assertIn(" 2 waiting_job_is_due_at_the_time_asked_for, such as seed 7", str(tally))

    def test_history_goes_on_after_a_mild_finding(self):
        calls = [Call("pause", {"key": "shop-a"}), Call("lease", {})]
        with mock.patch.object(Queue, "pause"):
            history = self.play_with_wrong_delay(20, *calls)
        self.assertEqual(history.breach.name, "paused_job_does_not_start")

    def test_time_that_is_far_off_is_not_mild(self):
        history = self.play_with_wrong_delay(300)
        self.assertEqual(history.breach.name, "waiting_job_is_due_near_the_time_asked_for")

    def test_late_job_is_mild(self):
        calls = [Call("enqueue", {"name": "job1"}), Call("drain", {})]
        lease = Queue.lease

        def lease_late(queue, *args, **kwargs):
            return lease(queue, *args, **kwargs) if self.clock.now > EPOCH + 60 else []

        with mock.patch.object(Queue, "lease", lease_late):
            history = replay(self.clock, calls, is_strict=False)
        self.assertIsNone(history.breach)
        self.assertEqual(history.mild_findings, {"job_waits_only_for_a_reason"})

    def test_stuck_job_is_not_mild_although_it_is_cancelled_later(self):
        calls = [
            Call("enqueue", {"name": "job1"}),
            Call("drain", {}),
            Call("cancel", {"who": "job1"}),
        ]
        with mock.patch.object(Queue, "lease", return_value=[]):
            history = replay(self.clock, calls, is_strict=False)
        self.assertEqual(history.breach.name, "job_is_not_stuck")
