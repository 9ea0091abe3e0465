"""The status that the writer gives each completion, after refusals, outages and locked rows."""

import threading
from itertools import product
from unittest import mock

from django.db import DataError, OperationalError, connection
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, sql, transitions
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.values.failures import Failure
from django_nobroker.worker.jobs.completion import Completion, WriteStatus
from django_nobroker.worker.settling import writer
from tests.support.rows import HOUR, expire
from tests.support.statements import counted
from tests.support.work import Quiet, states
from tests.support.workbench import Bench

TAGS = ["locks", "writes"]

APPLY = settle.apply
SETTLED, LOCKED, LOST = WriteStatus.SETTLED, WriteStatus.LOCKED, WriteStatus.LOST


def patch_dialect(name, *args, **options):
    return mock.patch.object(type(sql.dialect(connection)), name, *args, **options)


class WriterTestCase(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        abandoned = threading.Event()
        # No pause between two tries.
        abandoned.wait = lambda seconds: abandoned.is_set()
        self.writer = writer.CompletionWriter("default", abandoned)

    def completions(self, count=1):
        """Return the completions of new jobs that have succeeded."""
        Queue().enqueue_many(range(count))
        self.bench = Bench(concurrency=count + 1)
        return self.claim()

    def claim(self):
        group = [Completion(claimed, None, 0.1) for claimed in self.bench.claimer.claim()]
        for completion in group:
            completion.outcome = settle.acked(completion.job)
        return group

    def write(self, *group):
        self.writer.write(group, self.bench.db)
        return [completion.status for completion in group]

    def failing(self, *errors):
        """Fail the next writes with these errors."""
        left = list(errors)

        def apply(*args, **options):
            if left:
                raise left.pop(0)
            return APPLY(*args, **options)

        return mock.patch.object(settle, "apply", side_effect=apply)


class RefusalTests(WriterTestCase):
    def test_refused_outcome_does_not_fail_the_other_of_a_pair(self):
        refused, other = self.completions(2)
        with self.failing(DataError(), DataError()), self.assertLogs("django_nobroker") as logs:
            self.write(refused, other)
        self.assertEqual(states(refused.job, other.job), ["ready", "done"])
        self.assertEqual([record.job_id for record in logs.records], [refused.job.id])

    @tag("dialect")
    def test_refused_outcome_announces_no_successors(self):
        [completion] = self.completions()
        completion.successors = [Job()]
        with self.failing(DataError()):
            self.write(completion)
        self.assertFalse(completion.successors)

    def test_refused_failure_is_retried_although_the_handler_has_returned(self):
        [completion] = self.completions()
        completion.claimed.result = "1"
        completion.outcome = settle.nacked(completion.job, Failure.of("commit failed"), 0)
        with self.failing(DataError()):
            self.write(completion)
        self.assertEqual(states(completion.job), ["ready"])


class OutageTests(WriterTestCase):
    def test_lack_of_connections_is_not_the_fault_of_the_outcome(self):
        [completion] = self.completions()
        with self.failing(*[OperationalError("too many connections")] * (writer.REFUSALS + 1)):
            self.write(completion)
        self.assertEqual(states(completion.job), ["done"])

    def test_probe_for_writes_locks_no_job(self):
        [completion] = self.completions()
        accepts_writes = self.enterContext(mock.patch.object(self.bench.db, "accepts_writes"))
        with self.failing(OperationalError("gone away")):
            self.write(completion)
        self.assertEqual(accepts_writes.call_args.args[0](), 0)

    def test_job_that_an_atomic_handler_has_settled_costs_no_query(self):
        [completion] = self.completions()
        completion.status = SETTLED
        with counted() as counter:
            self.write(completion)
        self.assertEqual(counter.statements, [])

    def test_missing_row_is_a_success_only_after_a_broken_connection_if_done_jobs_are_deleted(self):
        for keep_done, broken in product((0, 3600), (None, "handler", "writer")):
            with self.subTest(keep_done=keep_done, broken=broken):
                with self.settings(NOBROKER={"KEEP_DONE": keep_done}):
                    [completion] = self.completions()
                completion.outcome = settle.nacked(completion.job, Failure.of("no"), 0)
                completion.in_doubt = broken == "writer"
                completion.error = OperationalError() if broken == "handler" else ValueError()
                Queue().purge()
                expected = SETTLED if broken and not keep_done else LOST
                self.assertEqual(self.write(completion), [expected])

    def test_failure_that_the_handler_has_written_is_its_outcome(self):
        [completion] = self.completions()
        failure = settle.nacked(completion.job, Failure.of("by hand"), HOUR)
        settle.apply("default", [failure])
        completion.job.manual_outcome = failure
        self.assertEqual(self.write(completion), [SETTLED])
        self.assertIs(completion.outcome, failure)


class LockedRowTests(WriterTestCase):
    """A write that skips a locked row is simulated by one that changes nothing."""

    def skips(self):
        """Write a new job's outcome; return whether that would have skipped a locked row."""
        [completion] = self.completions()
        with self.failing() as apply:
            self.write(completion)
        return apply.call_args.kwargs.get("skip_locked", False)

    def test_rows_are_skipped_only_if_the_caller_tries_them_again(self):
        self.enterContext(patch_dialect("skips_locked_freely", True))
        self.assertFalse(self.skips())
        self.writer.skips_locked = True
        self.assertTrue(self.skips())

    def test_rows_are_skipped_for_as_long_as_one_stays_locked(self):
        self.enterContext(patch_dialect("skips_locked_freely", False))
        self.enterContext(patch_dialect("is_conflict", return_value=True))
        clock = self.enterContext(mock.patch.object(writer, "monotonic", return_value=1.0))
        self.writer.skips_locked = True
        self.assertFalse(self.skips())
        [locked] = self.completions()
        with mock.patch.object(settle, "apply", side_effect=[OperationalError(), set(), set()]):
            self.assertEqual(self.write(locked), [LOCKED])
            clock.return_value += writer.SKIP_FOR * 0.75
            self.assertEqual(self.write(locked), [LOCKED])
        clock.return_value += writer.SKIP_FOR * 0.75
        self.assertTrue(self.skips())
        clock.return_value += writer.SKIP_FOR
        self.assertFalse(self.skips())

    def test_older_lease_of_a_job_does_not_hide_that_the_newer_one_is_locked(self):
        [older] = self.completions()
        Queue().cancel(older.job)
        transitions.requeue(Job.objects.all())
        [newer] = self.claim()
        self.writer.skips_locked = True
        with (
            patch_dialect("skips_locked_freely", True),
            mock.patch.object(settle, "apply", return_value=set()),
        ):
            self.assertEqual(self.write(newer, older), [LOCKED, LOST])

    def test_late_ack_skips_a_locked_row_only_if_the_caller_tries_it_again(self):
        for self.writer.skips_locked, status in ((True, LOCKED), (False, LOST)):
            Queue().purge()
            [completion] = self.completions()
            expire(completion.job)
            transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
            with mock.patch.object(settle, "ack_late", return_value=False) as ack_late:
                self.assertEqual(self.write(completion), [status])
            self.assertEqual(ack_late.call_args.kwargs, {"skip_locked": status is LOCKED})
