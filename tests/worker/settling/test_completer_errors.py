"""Outcomes that the database refuses, or to which it gives no answer: each is written once."""

import contextlib
import re
from unittest import mock, skipIf

from django.db import DataError, OperationalError, connection
from django.db.backends.utils import CursorWrapper
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import BackoffPolicy, Queue, Reject, Snooze, Worker, transitions
from django_nobroker.exceptions import Interrupted, UnknownTask
from django_nobroker.models import Attempt, Job
from django_nobroker.transitions import settle
from django_nobroker.worker.connections.own import connection as own
from django_nobroker.worker.jobs.claimed import Fault
from django_nobroker.worker.settling import writer
from tests.support.dialects import IS_PLAIN
from tests.support.rows import HOUR, LATE_RETRIES, expire
from tests.support.work import Quiet, fresh, states, work
from tests.support.workbench import Bench, end_attempt

TAGS = ["inserts", "locks", "writes"]


@contextlib.contextmanager
def failing(*errors):
    """Let the next writes of outcomes fail with these errors, before anything is written."""
    left, real = list(errors), settle.apply

    def apply(*args, **options):
        if left:
            raise left.pop(0)
        return real(*args, **options)

    with mock.patch.object(settle, "apply", apply):
        yield left


@contextlib.contextmanager
def read_only(writes):
    """Let the database refuse so many writes, on whatever connection, and answer who only reads."""
    left, real = ["read-only"] * writes, CursorWrapper._execute

    def execute(cursor, sql, *args):
        if left and re.search(r"\b(UPDATE|INSERT|DELETE)\b", sql):
            raise OperationalError(left.pop())
        return real(cursor, sql, *args)

    with (
        mock.patch.object(CursorWrapper, "_execute", execute),
        mock.patch.object(own, "LONGEST_PAUSE", 0.001),
    ):
        yield left


class RefusedTests(Quiet, TransactionTestCase):
    """The write of an outcome fails; the worker lives, and no job is lost."""

    @tag("lengthy")
    def test_outcome_is_stored_after_an_outage(self):
        job = Queue().enqueue(1)
        with failing(OperationalError("gone away")) as left:
            stats = work(lambda job: None)
        self.assertEqual(left, [])
        self.assertEqual((fresh(job).state, fresh(job).attempts), ("done", 1))
        self.assertEqual(stats.succeeded, 1)

    @tag("exhaustive", "locks")
    def test_outcome_is_stored_after_the_database_was_read_only(self):
        jobs = Queue().enqueue_many(range(3))
        bench = Bench(concurrency=3)
        claimed = bench.claimer.claim()
        with read_only(10 * writer.REFUSALS) as left:
            bench.finish(*claimed)
        self.assertEqual(left, [])
        self.assertEqual(set(states(*jobs)), {"done"})
        self.assertEqual(tuple(bench.counters.stats), (3, 3, 0, 0, 0))

    @tag("dialect")
    def test_outcome_is_stored_if_each_idle_connection_is_cut(self):
        job = Queue().enqueue(1)
        bench = Bench()
        claimed = bench.claimer.claim()

        def pause(seconds):
            if connection.connection is not None:
                left.append(OperationalError("gone away"))

        with (
            failing(OperationalError("gone away")) as left,
            mock.patch.object(bench.completer._writer._abandoned, "wait", pause),
        ):
            bench.finish(*claimed)
        self.assertEqual(states(job), ["done"])

    def test_repeatedly_refused_outcome_records_the_database_error(self):
        job = Queue().enqueue(1)
        bench = Bench()
        claimed = bench.claimer.claim()
        refusals = [OperationalError("check violated") for _ in range(writer.REFUSALS)]
        with (
            mock.patch.object(own, "LONGEST_PAUSE", 0.001),
            failing(*refusals) as left,
        ):
            bench.finish(*claimed)
        self.assertEqual(left, [])
        self.assertIn("could not be stored: OperationalError", fresh(job).last_error)

    @tag("lengthy")
    @skipIf(IS_PLAIN, "the plain path knows no errors")
    def test_outcome_is_stored_after_the_disk_was_full(self):
        """A write that changes nothing needs no room, and is accepted all the while."""
        cause = Exception()
        # As psycopg 3 and 2 have it.
        cause.sqlstate = cause.pgcode = "53100"
        full = {
            "postgresql": OperationalError("could not extend file: No space left on device"),
            "mysql": OperationalError(1114, "The table 'nobroker_job' is full"),
            "sqlite": OperationalError("database or disk is full"),
        }[connection.vendor]
        full.__cause__ = cause
        job = Queue().enqueue(1)
        with (
            failing(*[full] * 3 * writer.REFUSALS) as left,
            mock.patch.object(own, "LONGEST_PAUSE", 0.001),
        ):
            self.assertEqual(work(lambda job: None).succeeded, 1)
        self.assertEqual(left, [])
        self.assertEqual((fresh(job).state, fresh(job).attempts), ("done", 1))

    @override_settings(NOBROKER=LATE_RETRIES)
    def test_unstorable_outcome_becomes_a_failed_attempt(self):
        job = Queue().enqueue(1)
        with failing(ValueError("no such thing")) as left:
            work(lambda job: None)
        self.assertEqual(left, [])
        job = fresh(job)
        self.assertEqual((job.state, job.attempts), ("ready", 1))
        self.assertIn("could not be stored", job.last_error)
        self.assertEqual(job.failed_attempts.count(), 1)

    def test_job_stays_leased_if_its_failure_cannot_be_stored_either(self):
        job = Queue().enqueue(1)
        with failing(ValueError("no"), ValueError("nor that")):
            work(lambda job: None, concurrency=1)
        # It keeps its lease, and comes back when that runs out.
        self.assertEqual(states(job), ["leased"])

    def test_one_bad_outcome_does_not_fail_its_batch(self):
        jobs = Queue().enqueue_many(range(20))
        bench = Bench(concurrency=20)
        claimed = bench.claimer.claim()
        with failing(DataError("one of them")):
            bench.finish(*claimed)
        self.assertEqual(set(states(*jobs)), {"done"})
        self.assertEqual(bench.counters.stats.succeeded, 20)

    @tag("exhaustive", "locks")
    def test_batch_too_large_for_one_statement_is_stored(self):
        jobs = Queue().enqueue_many(range(100))
        bench = Bench(concurrency=100)
        error = ValueError("x" * 2_000_000)
        bench.finish(*bench.claimer.claim(), error=error)
        self.assertEqual(set(states(*jobs)), {"ready"})
        self.assertEqual(Attempt.objects.count(), 100)

    def test_broken_custom_backoff_does_not_lose_the_outcome(self):

        class Wild(BackoffPolicy):
            def delay(self, attempt):
                raise ZeroDivisionError

        queue = Queue(backoff=Wild())
        job = queue.enqueue(1)

        def fail(job):
            raise ValueError("no luck")

        worker = Worker(queue, fail, max_jobs=1, poll_interval=0.01, handle_signals=False)
        self.assertEqual(worker.run().failed, 1)
        self.assertEqual((fresh(job).state, fresh(job).attempts), ("ready", 1))
        self.assertFalse(connection.in_atomic_block)


@tag("exhaustive", "locks")
class LostAnswerTests(Quiet, TransactionTestCase):
    """The commit was done, and the connection broke before the answer."""

    def settle(self, error=None, seconds=0.1, fault=None, **options):
        """Settle a job by a commit without an answer; return what was counted, and the log."""
        Queue().enqueue(1, **options)
        bench = Bench()
        [claimed] = bench.claimer.claim()
        claimed.fault = fault
        end_attempt(bench.claimed_jobs, claimed)
        real, calls = settle.apply, []

        def apply(*args, **options):
            settled = real(*args, **options)
            calls.append(settled)
            if len(calls) == 1:
                raise OperationalError("server closed the connection unexpectedly")
            return settled

        with (
            mock.patch.object(settle, "apply", apply),
            self.assertLogs("django_nobroker", "WARNING") as log,
        ):
            bench.settle([(claimed, error, seconds)])
        self.assertEqual(calls, [{claimed.job.id}, set()])
        self.assertNotIn("too late", "\n".join(log.output))
        self.assertEqual((bench.counters.stats.lost_leases, len(bench.claimed_jobs)), (0, 0))
        [event] = bench.finished
        self.assertIs(event.error, error)
        return event.move.name, bench.counters.stats

    def test_every_outcome_counts_once_after_an_unanswered_commit(self):
        for wanted, given in (
            ("ack", {}),
            ("retry", {"error": ValueError("no")}),
            ("bury", {"error": Reject("no")}),
            ("release", {"seconds": None}),
            ("snooze", {"error": Snooze(60)}),
            ("postpone", {"error": UnknownTask("no"), "fault": Fault.UNKNOWN_TASK}),
            ("interrupt", {"error": Interrupted()}),
        ):
            with self.subTest(wanted):
                name, stats = self.settle(**given)
                self.assertEqual(name, wanted)
                self.assertEqual(stats.succeeded, wanted == "ack")
                self.assertEqual(stats.failed, wanted in {"retry", "bury"})
            Queue().purge()

    def test_unanswered_release_is_recognized_after_another_worker_leases(self):
        real = settle.was_applied

        def was_applied(alias, outcome):
            Queue().lease()
            return real(alias, outcome)

        for given in ({"seconds": None}, {"error": Interrupted()}):
            with self.subTest(**given), mock.patch.object(settle, "was_applied", was_applied):
                self.settle(**given)
            self.assertEqual(Job.objects.get().state, "leased")
            Queue().purge()

    def test_unanswered_late_ack_counts_as_success(self):
        [job] = Queue().enqueue_many([1])
        bench = Bench()
        [claimed] = bench.claimer.claim()
        expire(job)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        real = settle.ack_late

        def unheard(*args, **options):
            if real(*args, **options):
                raise OperationalError("server closed the connection unexpectedly")
            return False

        with mock.patch.object(settle, "ack_late", unheard):
            bench.finish(claimed)
        self.assertEqual((bench.counters.stats.succeeded, bench.counters.stats.lost_leases), (1, 0))

    def test_unanswered_ack_of_a_deleted_job_counts_as_success(self):
        with self.settings(NOBROKER={"KEEP_DONE": 0}):
            name, stats = self.settle()
        self.assertEqual((name, stats.succeeded, Job.objects.count()), ("ack", 1, 0))

    def test_lease_lost_during_an_unanswered_commit_counts_as_lost(self):
        Queue().enqueue(1)
        bench = Bench()
        [claimed] = bench.claimer.claim()
        expire(claimed.job)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        with failing(OperationalError("gone away")):
            bench.finish(claimed, error=ValueError("no"))
        self.assertEqual((bench.counters.stats.failed, bench.counters.stats.lost_leases), (0, 1))
