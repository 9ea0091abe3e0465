"""Fences and row locks, for each shape of a batch.

The dialects send different statements for one row, for rows that differ only in their IDs, and for
rows that differ in their fences or values.
"""

from unittest import mock

from django.db import transaction
from django.test import TransactionTestCase, tag

from django_nobroker import LeaseLost, Queue, transitions
from django_nobroker.models import Attempt, Job
from django_nobroker.transitions import progress, settle, steps
from django_nobroker.values.failures import Failure
from tests.support.dialects import needs_own_sql
from tests.support.elsewhere import Elsewhere, elsewhere
from tests.support.locks import let_block, needs_row_locks, unlocked_ids
from tests.support.rows import HOUR, alter, expire, locked_row

# The fence of each job, and a number from which its values are made.
SHAPES = {
    "one row": [(3, 1)],
    "alike rows": [(3, 1), (3, 1), (3, 1)],
    "unlike fences": [(1, 1), (3, 1), (5, 1)],
    "unlike values": [(3, 1), (3, 1), (3, 2)],
    "unlike fences and values": [(3, 3), (5, 1), (1, 2)],
}


def leased(shape):
    """Replace all jobs with leased ones of this shape. The payload of each is its number."""
    Attempt.objects.all().delete()
    Job.objects.all().delete()
    Queue().enqueue_many([number for _, number in shape])
    jobs = Queue().lease(len(shape))
    # In reverse, so that PostgreSQL doesn't store the rows in the order of their IDs.
    for job, (fence, _) in reversed(list(zip(jobs, shape, strict=True))):
        alter(job, fence=fence)
        job.fence = job.held_fence = fence
    return jobs


def lease_to_another_worker(job, moves=2):
    alter(job, fence=job.lease_fence + moves, leased_by="another")


def ids(jobs):
    return {job.id for job in jobs}


def rows():
    return {row["id"]: row for row in Job.objects.values()}


def hours(start, end):
    return round((end - start).total_seconds() / HOUR)


def ack(jobs, skip_locked=False):
    outcomes = [settle.acked(job, str(job.payload)) for job in jobs]
    return settle.apply("default", outcomes, skip_locked=skip_locked)


def nack(jobs, skip_locked=False):
    outcomes = [settle.nacked(job, Failure.of("no"), job.payload * HOUR) for job in jobs]
    return settle.apply("default", outcomes, skip_locked=skip_locked)


def extend(jobs, skip_locked=False):
    leases = [(job, float(job.payload * HOUR)) for job in jobs]
    options = {"wait": False} if skip_locked else {}
    return settle.extend("default", leases, **options)


def ack_and_release(jobs, skip_locked=False):
    *others, last = jobs
    outcomes = [settle.acked(last), *map(settle.released, others)]
    return settle.apply("default", outcomes, skip_locked=skip_locked)


def report_and_ack(jobs, skip_locked=False):
    for job in jobs:
        job.deferred_progress = progress.Deferred(lambda: True)
        job.deferred_progress.leave((1.0, "saved with the outcome"))
    return ack(jobs, skip_locked)


class ShapeTestCase(TransactionTestCase):
    def for_each_shape(self, check, *args):
        for name, shape in SHAPES.items():
            with self.subTest(name, args=args):
                check(leased(shape), *args)


class FenceTests(ShapeTestCase):
    def check_move(self, move, state, number_in):
        """Check that a move gives each held job its own number, and leaves a lost job alone."""

        def check(jobs, lost_at, moves, skip_locked):
            lost = jobs[lost_at]
            for job in lost:
                lease_to_another_worker(job, moves)
            before = rows()
            self.assertEqual(move(jobs, skip_locked), ids(jobs) - ids(lost))
            after = rows()
            for job in jobs:
                row = after[job.id]
                if job in lost:
                    self.assertEqual(row, before[job.id])
                else:
                    self.assertEqual((row["state"], number_in(row)), (state, job.payload))
                    self.assertEqual(row["fence"], job.lease_fence + (state != "leased"))

        none, first, last, every = slice(0), slice(1), slice(-1, None), slice(None)
        self.for_each_shape(check, none, 0, False)
        self.for_each_shape(check, first, 2, False)
        self.for_each_shape(check, last, 2, True)
        # A fence that has wrapped around is lower.
        self.for_each_shape(check, every, -1, False)

    def test_ack_stores_the_result_of_each_held_job(self):
        self.check_move(ack, "done", lambda row: int(row["result"]))

    @tag("dialect")
    @mock.patch("django_nobroker.sql.mysql.ROWS_PER_RUN", 1)
    def test_ack_of_several_runs_of_alike_rows(self):
        self.check_move(ack, "done", lambda row: int(row["result"]))

    def test_nack_stores_the_delay_of_each_held_job(self):
        self.check_move(nack, "ready", lambda row: hours(row["created_at"], row["available_at"]))

    def test_renewal_stores_the_deadline_of_each_held_job(self):
        self.check_move(
            extend, "leased", lambda row: hours(row["created_at"], row["lease_expires_at"])
        )

    def test_each_failure_is_recorded_with_its_own_job_and_fence(self):
        lost, *held = jobs = leased(SHAPES["unlike fences and values"])
        lease_to_another_worker(lost)
        outcomes = [settle.nacked(job, Failure.of(f"error {job.id}"), 0) for job in jobs]
        settle.apply("default", outcomes)
        expected = [(job.id, job.lease_fence, f"error {job.id}") for job in held]
        self.assertCountEqual(Attempt.objects.values_list("job", "fence", "message"), expected)
        errors = Job.objects.filter(state="ready").values_list("pk", "last_error")
        self.assertEqual(dict(errors), {job.id: f"error {job.id}" for job in held})

    def test_step_is_not_saved_beside_the_valid_lease_of_another_worker(self):
        [job] = leased(SHAPES["one row"])
        lease_to_another_worker(job)
        with self.assertRaises(LeaseLost), mock.patch.object(steps, "PATIENCE", 0):
            job.step("charge", lambda: Queue("effects").enqueue(1).id)
        self.assertEqual(Job.objects.get(), job)

    def test_only_jobs_with_their_own_fence_are_held_and_can_be_locked(self):
        def check(jobs):
            lost, *held = jobs
            lease_to_another_worker(lost)
            self.assertEqual(settle.still_held("default", jobs), ids(held))
            with transaction.atomic():
                self.assertEqual([job for job in jobs if settle.lock("default", job)], held)

        self.for_each_shape(check)


@needs_row_locks
class RaceTests(ShapeTestCase):
    """Another transaction has locked the first row of a batch."""

    def test_batch_checks_its_fences_after_the_wait(self):
        def check(jobs, move, commits):
            first, *others = jobs
            with transaction.atomic():
                Queue().cancel(first)
                batch = Elsewhere(move, jobs)
                let_block(batch)
                transaction.set_rollback(not commits)
            self.assertEqual(batch.answer(), ids(others if commits else jobs))
            self.assertEqual(rows()[first.id]["state"] == "cancelled", commits)

        self.for_each_shape(check, ack, True)
        self.for_each_shape(check, extend, False)
        check(leased(SHAPES["unlike fences"]), report_and_ack, False)

    def test_waiting_batch_has_locked_no_later_row(self):
        """Otherwise, two batches could deadlock."""

        def check(jobs, move):
            first, *others = jobs
            with transaction.atomic():
                settle.lock("default", first)
                batch = Elsewhere(move, jobs[::-1])
                let_block(batch)
                self.assertEqual(unlocked_ids(), ids(others))
            self.assertEqual(batch.answer(), ids(jobs))

        self.for_each_shape(check, ack)
        check(leased(SHAPES["alike rows"]), lambda jobs: ack_and_release(jobs[::-1]))

    @needs_own_sql
    def test_batch_that_skips_locked_rows_changes_the_others(self):
        def check(jobs, move):
            first, *others = jobs
            before = rows()[first.id]
            with transaction.atomic():
                settle.lock("default", first)
                self.assertEqual(elsewhere(move, jobs, skip_locked=True), ids(others))
            self.assertEqual(rows()[first.id], before)

        self.for_each_shape(check, extend)
        self.for_each_shape(check, ack_and_release)
        check(leased(SHAPES["unlike fences"]), report_and_ack)


@needs_row_locks
class LateAckRaceTests(TransactionTestCase):
    def setUp(self):
        [self.job] = leased(SHAPES["one row"])
        expire(self.job)
        transitions.reap("default", lambda name: Queue().options, in_touch=HOUR)
        self.row = Job.objects.using("default").filter(pk=self.job.pk)

    def ack_while_locked(self, change):
        with transaction.atomic():
            change()
            ack = Elsewhere(settle.ack_late, "default", settle.acked(self.job))
            let_block(ack)
        return ack.answer()

    def test_late_ack_waits_for_a_locked_row(self):
        self.assertTrue(self.ack_while_locked(lambda: self.row.update(priority=1)))

    def test_late_ack_is_refused_if_the_payload_was_edited_while_it_waited(self):
        self.assertFalse(self.ack_while_locked(lambda: self.row.update(payload_text="2")))

    def test_late_ack_can_skip_a_locked_row(self):
        with locked_row(self.job):
            outcome = settle.acked(self.job)
            self.assertFalse(elsewhere(settle.ack_late, "default", outcome, skip_locked=True))


@needs_row_locks
class CorrectionRaceTests(TransactionTestCase):
    def test_correction_does_not_overwrite_an_edit_that_it_has_waited_for(self):
        job = Job.objects.get(pk=Queue().enqueue(1).pk)
        with transaction.atomic():
            transitions.edit(Job.objects.all(), payload_text="2")
            correction = Elsewhere(transitions.correct, job, "3")
            let_block(correction)
        self.assertFalse(correction.answer())
        self.assertEqual(Job.objects.get().payload, 2)
