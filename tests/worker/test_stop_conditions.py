"""When a worker stops by itself, and what it waits for first."""

import mmap
import sys
from itertools import product
from unittest import mock

from django.db import transaction
from django.test import TestCase, TransactionTestCase, skipUnlessDBFeature

from django_nobroker import Queue, tasks, transitions
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.worker.claimer import resident_bytes
from tests.rows import HOUR, alter, bring_forward, insert
from tests.work import Background, Quiet, elsewhere, states, worker
from tests.workbench import Bench


class LimitsTests(Quiet, TestCase):
    def reached(self, *, busy=False, leased=0, handler=print, **options):
        limits = Bench(handler, **options).stop_conditions
        limits._began -= HOUR
        if not busy:
            limits._busy_at -= HOUR
        return limits.reached(busy=busy, leased=leased)

    def test_none_without_limits(self):
        self.assertIsNone(self.reached())

    def test_jobs(self):
        self.assertIsNone(self.reached(max_jobs=3, leased=2))
        self.assertIn("3 jobs", self.reached(max_jobs=3, leased=3))
        # Those that run are to end first.
        self.assertIsNone(self.reached(max_jobs=3, leased=3, busy=True))

    def test_time_busy_or_not(self):
        self.assertIsNone(self.reached(max_time=2 * HOUR))
        for busy in (False, True):
            self.assertIn("elapsed", self.reached(max_time=60, busy=busy))

    def test_memory_busy_or_not(self):
        self.assertIsNone(self.reached(max_memory=10_000_000))
        for busy in (False, True):
            self.assertIn("memory", self.reached(max_memory=1, busy=busy))

    def test_memory_is_that_of_this_process(self):
        before = resident_bytes()
        # Mapped anew: what is allocated may take up memory that was freed and never given back.
        with mmap.mmap(-1, 64 * 1024 * 1024) as ballast:
            ballast.write(b"x" * len(ballast))
            self.assertGreater(resident_bytes(), before + len(ballast) // 2)

    def test_memory_is_not_measured_on_windows(self):
        with mock.patch.dict(sys.modules, {"resource": None}):
            self.assertEqual(resident_bytes(), 0)

    def test_burst(self):
        self.assertIn("no jobs are due", self.reached(burst=True))
        Queue().enqueue(1, delay=HOUR)
        self.assertIn("no jobs are due", self.reached(burst=True))
        Queue().enqueue(1)
        self.assertIsNone(self.reached(burst=True))

    @mock.patch.object(tasks, "SUPPORTED", False)
    def test_a_burst_is_over_when_what_is_due_is_nothing_to_it(self):
        insert(task="shop.tasks.send", queue="tasks")
        Queue("paused").enqueue(1)
        transitions.pause("default", "paused")
        Queue("other").enqueue(1)
        self.assertIsNone(self.reached(burst=True))
        for options in (
            {"exclude": ["other"]},
            {"queues": ["tasks", "paused", "nosuch"]},
            {"handler": None},
        ):
            with self.subTest(**options):
                bench = Bench(burst=True, **options)
                # As in every turn of the loop: it has tried to lease them.
                self.assertEqual(bench.claimer.claim(), [])
                self.assertIn(
                    "no jobs are due", bench.stop_conditions.reached(busy=False, leased=0)
                )


class LockedRowTests(Quiet, TransactionTestCase):
    @skipUnlessDBFeature("has_select_for_update_skip_locked")
    def test_a_burst_passes_by_what_another_transaction_holds(self):
        claimed, free = Queue().enqueue_many(range(2))
        with elsewhere(), transaction.atomic():
            list(Job.objects.select_for_update().filter(pk=claimed.pk))
            with Background(worker(print_nothing)) as burst:
                burst.wait()
            self.assertEqual(burst.stats.succeeded, 1)
        self.assertEqual(states(claimed, free), ["ready", "done"])


class IdleTests(Quiet, TestCase):
    """Idle counts from when a job was last due, leased, or waiting for a retry."""

    def is_idle(self, handler=print, **options):
        bench = Bench(handler, idle_timeout=60, **options)
        bench.stop_conditions._busy_at -= HOUR
        if bench.claimer.claim():
            return False
        return bench.stop_conditions.reached(busy=False, leased=0) is not None

    def test_with_nothing(self):
        self.assertTrue(self.is_idle())

    def test_not_when_a_job_changes_its_state_between_two_queries(self):
        def change():
            if leased := Job.objects.filter(state="leased").first():
                settle.apply("default", [settle.released(leased)])
            else:
                Queue().lease_one()

        for is_leased, query in product((False, True), ("has_leased", "has_due_or_retry")):
            Queue().purge()
            Queue().enqueue(1)
            if is_leased:
                change()
            bench = Bench(idle_timeout=60)
            bench.stop_conditions._busy_at -= HOUR
            ask = getattr(bench.claimer, query)

            def ask_then_change(ask=ask):
                found = ask()
                change()
                return found

            setattr(bench.claimer, query, ask_then_change)
            with self.subTest(is_leased=is_leased, after=query):
                self.assertIsNone(bench.stop_conditions.reached(busy=False, leased=0))

    def test_not_at_once(self):
        self.assertIsNone(Bench(idle_timeout=60).stop_conditions.reached(busy=False, leased=0))

    def test_each_job_it_sees_begins_the_time_anew(self):
        limits = Bench(idle_timeout=60).stop_conditions
        job = Queue().enqueue(1)
        limits._busy_at -= HOUR
        self.assertIsNone(limits.reached(busy=False, leased=0))
        Job.objects.filter(pk=job.pk).delete()
        self.assertIsNone(limits.reached(busy=False, leased=0))
        limits._busy_at -= HOUR
        self.assertIsNotNone(limits.reached(busy=False, leased=0))

    def test_with_a_job_that_is_due(self):
        Queue().enqueue(1)
        self.assertFalse(self.is_idle())

    def test_with_a_job_that_waits_for_its_retry(self):
        alter(Queue().enqueue(1, delay=HOUR), attempts=1)
        self.assertFalse(self.is_idle())

    def test_with_a_retry_that_falls_due_between_two_questions(self):
        alter(job := Queue().enqueue(1, delay=HOUR), attempts=1)
        claimer = Bench(idle_timeout=60).claimer
        real = claimer.lanes.due_within

        def due_within(seconds):
            lanes = real(seconds)
            if seconds < HOUR:
                bring_forward(job)
            return lanes

        with mock.patch.object(claimer.lanes, "due_within", due_within):
            self.assertTrue(claimer.has_due_or_retry())

    def test_with_a_job_that_another_worker_runs(self):
        Queue().enqueue(1)
        Queue().lease_one()
        self.assertFalse(self.is_idle())

    def test_with_one_whose_handler_is_still_to_be_imported(self):
        Queue().enqueue(1)
        Queue().lease_one()
        self.assertTrue(self.is_idle(handler=None))
        with self.settings(NOBROKER={"HANDLER": "tests.worker.test_limits.print_nothing"}):
            self.assertFalse(self.is_idle(handler=None))

    def test_with_a_job_that_is_only_delayed(self):
        Queue().enqueue(1, delay=HOUR)
        self.assertTrue(self.is_idle())

    def test_with_jobs_that_are_done_dead_or_cancelled(self):
        queue = Queue()
        _, dead, cancelled = queue.enqueue_many(range(3))
        queue.ack(queue.lease_one())
        alter(dead, max_attempts=1)
        queue.nack(queue.lease_one())
        queue.cancel(id=cancelled.id)
        self.assertEqual(queue.stats().total, queue.stats().done + 2)
        self.assertTrue(self.is_idle())

    @mock.patch.object(tasks, "SUPPORTED", False)
    def test_with_jobs_that_are_nothing_to_it(self):
        Queue("other").enqueue(1)
        insert(task="shop.tasks.send")
        self.assertTrue(self.is_idle(queues=["default"]))
        self.assertTrue(self.is_idle(exclude=["other"]))
        self.assertTrue(self.is_idle(handler=None))
        self.assertFalse(self.is_idle())


def print_nothing(job):
    pass
