"""Deletes, bulk changes and retry loops, when a row changes after they have read it."""

from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest import mock, skipUnless

from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase

from django_nobroker import Job, Limit, Queue, QueueError, sql, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Attempt, KeyControl, Step, Ticket
from django_nobroker.transitions import expiry, settle, transfers
from django_nobroker.transitions.conflicts import retry_on_conflict
from django_nobroker.transitions.gates import controls
from django_nobroker.values.failures import Failure
from tests.support.meanwhile import before_first_write
from tests.support.rows import HOUR, age, alter, expire, snapshot
from tests.support.work import Quiet, states


def everything_about(job):
    related = [model.objects.filter(job=job.pk).order_by("pk") for model in (Step, Ticket)]
    return snapshot(job), [list(rows.values()) for rows in related]


def patch_dialect(name, **behavior):
    return mock.patch.object(type(sql.dialect(connection)), name, **behavior)


@contextmanager
def verbs_by_transaction():
    """Collect the first words of the statements in each outermost atomic() block of a test."""
    found, depth = defaultdict(list), len(connection.atomic_blocks)

    def record(execute, statement, *args):
        verb = statement.split()[0]
        if len(connection.atomic_blocks) > depth and verb not in ("SAVEPOINT", "RELEASE"):
            found[connection.atomic_blocks[depth]].append(verb)
        return execute(statement, *args)

    with connection.execute_wrapper(record):
        yield found


def prune(jobs):
    return transitions.prune("default", Queue().options, {})


# Each operation, with the state of the jobs that it applies to.
OPERATIONS = {
    ("done", "prune"): prune,
    ("dead", "prune"): prune,
    ("cancelled", "prune"): prune,
    ("done", "compact"): lambda jobs: transitions.compact("default", jobs).removed,
    ("done", "rerun"): transitions.rerun,
    ("dead", "delete"): partial(transitions.delete, states=["dead"]),
    ("dead", "export"): lambda jobs: sum(transfers.export_jobs(jobs.dead(), list)),
    ("dead", "requeue"): transitions.requeue,
    ("dead", "restart"): transitions.restart,
    ("dead", "skip"): transitions.skip,
    ("dead", "edit"): partial(transitions.edit, payload_text="2"),
    ("dead", "delete in steps"): lambda jobs: (
        transitions.change_for(HOUR, jobs.dead(), transitions.delete, list).changed
    ),
}


class BulkChangeTests(Quiet, TestCase):
    def ended(self, state):
        """Return a job that ended long ago, with a failed attempt and a checkpoint."""
        Queue().enqueue(1, max_attempts=1)
        job = Queue().nack(Queue().lease_one())
        Step.objects.create(job=job, name="charge", fence=job.fence)
        alter(job, state=state)
        age(job)
        return job

    def assert_spares(self, job, operation, meanwhile):
        """Assert that an operation on two jobs changes only the one that `meanwhile` has not."""
        expected = []

        def change():
            meanwhile()
            expected.append(everything_about(job))

        with before_first_write(change):
            self.assertEqual(operation(Job.objects.using("default").all()), 1)
        self.assertEqual([everything_about(job)], expected)

    def run_again(self, job):
        alter(job, state="ready", attempts=0, finished_at=None)
        self.assertEqual(Queue().lease_one(), job)

    def test_job_that_runs_again_is_spared(self):
        self.enterContext(self.settings(NOBROKER={"KEEP_DEAD": HOUR}))
        for (state, name), operation in OPERATIONS.items():
            with self.subTest(name, state=state):
                Queue().purge()
                job, _ = self.ended(state), self.ended(state)
                self.assert_spares(job, operation, partial(self.run_again, job))

    @skipUnless(sql.dialect(connection).has_single_writer, "others allow a write after a read")
    def test_transaction_that_writes_begins_with_a_write(self):
        self.enterContext(self.settings(NOBROKER={"KEEP_DEAD": HOUR}))
        operations = OPERATIONS | {("dead", "purge"): lambda jobs: Queue().purge()}
        for (state, name), operation in operations.items():
            with self.subTest(name, state=state):
                Queue().purge()
                self.ended(state)
                with verbs_by_transaction() as transactions:
                    operation(Job.objects.using("default").all())
                first = {verbs[0] for verbs in transactions.values() if {*verbs} != {"SELECT"}}
                self.assertTrue(first)
                self.assertNotIn("SELECT", first)

    def test_prune_spares_a_job_that_has_just_ended_again(self):
        job, _ = self.ended("done"), self.ended("done")
        self.assert_spares(job, prune, lambda: alter(job, finished_at=Now()))

    def test_cancel_spares_a_job_that_is_done(self):
        job, _ = Queue().enqueue_many([1, 2])
        self.assert_spares(job, transitions.cancel, lambda: Queue().ack(Queue().lease_one()))

    def test_expiry_spares_a_job_that_was_given_more_time(self):
        job, _ = Queue().enqueue_many([1, 2], expires=HOUR)
        Job.objects.update(expires_at=Ahead(-1))
        [lane] = sql.dialect(connection).lanes(connection, None)
        self.assert_spares(
            job, lambda jobs: expiry.sweep("default", lane), lambda: alter(job, expires_at=None)
        )

    def test_reap_spares_a_lease_that_was_renewed(self):
        Queue().enqueue_many([1, 2])
        job, other = Queue().lease(2)
        expire(job, other)
        self.assert_spares(
            job,
            lambda jobs: transitions.reap("default", lambda name: Queue().options, in_touch=HOUR),
            lambda: Queue().extend(job, HOUR),
        )

    def test_unused_key_that_was_resized_is_not_forgotten(self):
        for gate in ("limit:kept", "limit:unused"):
            KeyControl.objects.create(gate=gate, used_at=Ahead(-2 * controls.KEEP_KEYS))
        kept = KeyControl.objects.filter(gate="limit:kept")
        with before_first_write(lambda: kept.update(override=1)):
            controls.forget_keys("default", 10)
        self.assertEqual(KeyControl.objects.get().gate, "limit:kept")


class StaleOutcomeTests(Quiet, TestCase):
    def test_outcome_of_an_earlier_lease_writes_nothing(self):
        failure = Failure.of(ValueError())
        outcomes = {
            "ack": settle.acked,
            "ack and delete": partial(settle.acked, forget=True),
            "nack": partial(settle.nacked, failure=failure, delay=0),
            "reject": partial(settle.rejected, failure=failure),
            "release": settle.released,
            "interrupt": partial(settle.interrupted, failure=failure),
            "postpone": partial(settle.postponed, failure=failure, delay=0),
            "snooze": partial(settle.snoozed, seconds=1, pause="limit:erp"),
        }
        Queue().enqueue(1, limit=Limit(1, "erp"))
        stale = Queue().lease_one()
        settle.apply("default", [settle.released(stale)])
        self.assertEqual(Queue().lease_one(), stale)
        before = everything_about(stale), list(KeyControl.objects.values())
        for name, outcome_of in outcomes.items():
            with self.subTest(name):
                outcome = replace(outcome_of(stale), follow_up=mock.Mock())
                self.assertEqual(settle.apply("default", [outcome]), set())
                self.assertEqual(
                    (everything_about(stale), list(KeyControl.objects.values())), before
                )
                outcome.follow_up.assert_not_called()

    def test_deleted_row_proves_only_an_ack_that_deletes(self):
        Queue().enqueue(1)
        job = Queue().lease_one()
        Queue().purge()
        for forget in (True, False):
            self.assertIs(settle.was_applied("default", settle.acked(job, forget=forget)), forget)


class RetryLoopTests(Quiet, TransactionTestCase):
    def test_key_whose_job_is_deleted_after_the_insert_gets_a_new_job(self):
        # The first insert meets a job, which is gone when it is looked up.
        insert, refusals = sql.dialect(connection).insert_keyed, [None]
        with patch_dialect("insert_keyed") as patched:
            patched.side_effect = lambda *args: refusals.pop() if refusals else insert(*args)
            job = Queue().enqueue(1, job_id="invoice")
        self.assertEqual((job.created, states(job)), (True, ["ready"]))

    def test_key_that_keeps_changing_hands_raises(self):
        with (
            patch_dialect("insert_keyed", return_value=None),
            self.assertRaisesMessage(QueueError, "reused concurrently"),
        ):
            Queue().enqueue(1, job_id="invoice")

    def conflict_at(self, table):
        """Fail the first insert into a table as a deadlock would."""
        errors = [OperationalError("deadlock")]

        def wrapper(execute, text, *args):
            if errors and text.startswith("INSERT") and table in text:
                raise errors.pop()
            return execute(text, *args)

        self.enterContext(patch_dialect("is_conflict", return_value=True))
        self.enterContext(connection.execute_wrapper(wrapper))
        self.addCleanup(lambda: self.assertEqual(errors, []))

    def test_gated_enqueue_that_is_repeated_stores_one_job(self):
        self.conflict_at("nobroker_ticket")
        job = Queue().enqueue(1, limit=Limit(1, "erp"))
        self.assertEqual(Job.objects.get(), job)

    def test_nack_that_is_repeated_records_one_attempt(self):
        job = Queue().enqueue(1)
        self.conflict_at("nobroker_attempt")
        Queue().nack(Queue().lease_one())
        self.assertEqual((states(job), Attempt.objects.count()), (["ready"], 1))

    def test_nothing_is_repeated_in_the_callers_transaction(self):
        work = mock.Mock(side_effect=[OperationalError, None])
        self.enterContext(patch_dialect("is_conflict", return_value=True))
        with self.assertRaises(OperationalError), transaction.atomic():
            retry_on_conflict("default", work)

    def enqueue_behind_an_expired_job(self):
        expired, *others = Queue().enqueue_many(range(5))
        alter(expired, expires_at=Ahead(-1))
        return others

    def test_claim_replaces_only_its_expired_jobs(self):
        jobs = self.enqueue_behind_an_expired_job()
        self.assertEqual(Queue().lease(2), jobs[:2])
        self.assertEqual(states(*jobs[2:]), ["ready", "ready"])

    def test_claim_returns_its_jobs_if_replacing_expired_ones_conflicts(self):
        first, *_ = self.enqueue_behind_an_expired_job()
        self.enterContext(patch_dialect("is_conflict", return_value=True))
        with mock.patch.object(expiry, "sweep", side_effect=OperationalError):
            self.assertIn(first, Queue().lease(2))

    def test_claim_raises_other_errors_and_a_conflict_before_it_has_a_job(self):
        """A worker would otherwise keep orphaned leases, or take the lane for empty."""
        for is_conflict, count in ((False, 2), (True, 1)):
            Queue().purge()
            self.enqueue_behind_an_expired_job()
            with (
                self.subTest(is_conflict=is_conflict),
                patch_dialect("is_conflict", return_value=is_conflict),
                mock.patch.object(expiry, "sweep", side_effect=OperationalError),
                self.assertRaises(OperationalError),
            ):
                claim = sql.ClaimQuery(sql.Lane("default", 0, 0), count, "me", 30.0)
                transitions.lease("default", claim)
