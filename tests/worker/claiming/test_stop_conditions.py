"""When a worker stops by itself, and what it waits for first."""

import mmap
import sys
from itertools import product
from unittest import mock

from django.db import transaction
from django.test import TestCase, TransactionTestCase, skipUnlessDBFeature, tag

from django_nobroker import Queue, tasks, transitions
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.worker.runtime.system import resident_bytes
from tests.support.rows import HOUR, alter, bring_forward, insert
from tests.support.work import Background, Quiet, elsewhere, states, worker
from tests.support.workbench import Bench


class LimitsTests(Quiet, TestCase):
    def reached(self, *, busy=False, leased=0, handler=print, **options):
        limits = Bench(handler, **options).stop_conditions
        limits._began -= HOUR
        if not busy:
            limits._busy_at -= HOUR
        return limits.reached(busy=busy, leased=leased)

    def test_worker_without_limits_never_stops(self):
        self.assertIsNone(self.reached())

    def test_max_jobs_is_reached_once_the_last_job_ends(self):
        self.assertIsNone(self.reached(max_jobs=3, leased=2))
        self.assertIn("3 job(s) processed", self.reached(max_jobs=3, leased=3))
        # Those that run are to end first.
        self.assertIsNone(self.reached(max_jobs=3, leased=3, busy=True))

    def test_max_time_applies_even_while_busy(self):
        self.assertIsNone(self.reached(max_time=2 * HOUR))
        for busy in (False, True):
            self.assertIn("elapsed", self.reached(max_time=60, busy=busy))

    def test_max_memory_applies_even_while_busy(self):
        self.assertIsNone(self.reached(max_memory=10_000_000))
        for busy in (False, True):
            self.assertIn("memory", self.reached(max_memory=1, busy=busy))

    def test_idle_worker_is_not_restarted_for_memory_before_its_first_job(self):
        bench = Bench(max_memory=1)
        bench.stop_conditions.will_restart = True
        bench.stop_conditions.check(busy=False)
        self.assertFalse(bench.context.is_stopping)
        bench.counters.leased(1)
        bench.stop_conditions.check(busy=False)
        self.assertTrue(bench.context.is_stopping)

    def test_worker_that_has_only_released_jobs_is_not_stopped_for_memory(self):
        Queue().enqueue(1)
        bench = Bench(max_memory=1)
        bench.claimer.claim()
        [released] = bench.claimed_jobs.withdraw()
        bench.settle([(released,)])
        bench.stop_conditions.check(busy=False)
        self.assertFalse(bench.context.is_stopping)

    @tag("exhaustive")
    def test_resident_memory_reflects_allocations(self):
        before = resident_bytes()
        # Mapped anew: what is allocated may take up memory that was freed and never given back.
        with mmap.mmap(-1, 64 * 1024 * 1024) as ballast:
            ballast.write(b"x" * len(ballast))
            self.assertGreater(resident_bytes(), before + len(ballast) // 2)

    def test_memory_is_not_measured_on_windows(self):
        with mock.patch.dict(sys.modules, {"resource": None}):
            self.assertEqual(resident_bytes(), 0)

    def test_burst_ends_when_no_job_is_due(self):
        self.assertIn("no jobs are due", self.reached(burst=True))
        Queue().enqueue(1, delay=HOUR)
        self.assertIn("no jobs are due", self.reached(burst=True))
        Queue().enqueue(1)
        self.assertIsNone(self.reached(burst=True))

    @mock.patch.object(tasks, "SUPPORTED", False)
    def test_burst_ends_when_only_unrunnable_jobs_are_due(self):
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
    def test_burst_skips_rows_locked_by_another_transaction(self):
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

    def test_empty_queue_is_idle(self):
        self.assertTrue(self.is_idle())

    def test_job_changing_state_between_queries_is_not_idle(self):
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
            ask = getattr(bench.stop_conditions, query)

            def ask_then_change(ask=ask):
                found = ask()
                change()
                return found

            setattr(bench.stop_conditions, query, ask_then_change)
            with self.subTest(is_leased=is_leased, after=query):
                self.assertIsNone(bench.stop_conditions.reached(busy=False, leased=0))

    def test_idle_timeout_is_not_reached_at_once(self):
        self.assertIsNone(Bench(idle_timeout=60).stop_conditions.reached(busy=False, leased=0))

    def test_each_job_restarts_the_idle_timeout(self):
        limits = Bench(idle_timeout=60).stop_conditions
        job = Queue().enqueue(1)
        limits._busy_at -= HOUR
        self.assertIsNone(limits.reached(busy=False, leased=0))
        Job.objects.filter(pk=job.pk).delete()
        self.assertIsNone(limits.reached(busy=False, leased=0))
        limits._busy_at -= HOUR
        self.assertIsNotNone(limits.reached(busy=False, leased=0))

    def test_due_job_is_not_idle(self):
        Queue().enqueue(1)
        self.assertFalse(self.is_idle())

    def test_pending_retry_is_not_idle(self):
        alter(Queue().enqueue(1, delay=HOUR), attempts=1)
        self.assertFalse(self.is_idle())

    def test_retry_falling_due_between_queries_is_not_idle(self):
        alter(job := Queue().enqueue(1, delay=HOUR), attempts=1)
        bench = Bench(idle_timeout=60)
        real = bench.lanes.due_within

        def due_within(seconds):
            lanes = real(seconds)
            if seconds < HOUR:
                bring_forward(job)
            return lanes

        with mock.patch.object(bench.lanes, "due_within", due_within):
            self.assertTrue(bench.stop_conditions.has_due_or_retry())

    def test_job_running_on_another_worker_is_not_idle(self):
        Queue().enqueue(1)
        Queue().lease_one()
        self.assertFalse(self.is_idle())

    def test_running_job_counts_before_its_handler_is_imported(self):
        Queue().enqueue(1)
        Queue().lease_one()
        self.assertTrue(self.is_idle(handler=None))
        with self.settings(NOBROKER={"HANDLER": "tests.worker.test_worker.nothing"}):
            self.assertFalse(self.is_idle(handler=None))

    def test_delayed_job_is_idle(self):
        Queue().enqueue(1, delay=HOUR)
        self.assertTrue(self.is_idle())

    def test_finished_jobs_are_idle(self):
        queue = Queue()
        _, dead, cancelled = queue.enqueue_many(range(3))
        queue.ack(queue.lease_one())
        alter(dead, max_attempts=1)
        queue.nack(queue.lease_one())
        queue.cancel(id=cancelled.id)
        self.assertEqual(queue.stats().total, queue.stats().done + 2)
        self.assertTrue(self.is_idle())

    @mock.patch.object(tasks, "SUPPORTED", False)
    def test_jobs_that_the_worker_cannot_run_are_idle(self):
        Queue("other").enqueue(1)
        insert(task="shop.tasks.send")
        self.assertTrue(self.is_idle(queues=["default"]))
        self.assertTrue(self.is_idle(exclude=["other"]))
        self.assertTrue(self.is_idle(handler=None))
        self.assertFalse(self.is_idle())


def print_nothing(job):
    pass
