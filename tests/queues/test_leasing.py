"""Leasing without a worker: who may settle a job, and what an error costs."""

from unittest import mock

from django.db import OperationalError
from django.test import TestCase, override_settings

from django_nobroker import LeaseLost, Queue, QueueError, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job
from django_nobroker.transitions import reaping
from tests.support.rows import LATE_RETRIES

from ..support.rows import alter, bring_forward, expire, seen_expired

TAGS = ["dialect", "locks", "writes"]


class HolderTests(TestCase):
    """Only the instance that leased a job settles it."""

    def setUp(self):
        self.queue = Queue()
        self.queue.enqueue({})
        self.job = self.queue.lease_one()

    def assertRefusedAll(self, job):
        for name, call in {
            "ack": lambda: self.queue.ack(job),
            "nack": lambda: self.queue.nack(job),
            "extend": lambda: self.queue.extend(job, 60),
            "progress": lambda: self.queue.progress(job, 0.5),
        }.items():
            with self.subTest(name), self.assertRaises(LeaseLost):
                call()
        self.assertEqual(self.queue.get(id=job.id).state, "leased")

    def test_job_from_get_does_not_hold_the_lease(self):
        self.assertRefusedAll(self.queue.get(id=self.job.id))

    def test_job_from_a_list_does_not_hold_the_lease(self):
        self.assertRefusedAll(self.queue.list_jobs("leased")[0])

    def take_away(self):
        expire(self.job)
        transitions.reap("default", lambda name: self.queue.options, in_touch=3600)
        bring_forward(self.job)
        return self.queue.lease_one()

    def test_refreshed_job_does_not_hold_anothers_lease(self):
        self.take_away()
        self.job.refresh_from_db()
        self.assertRefusedAll(self.job)

    def test_job_returned_by_nack_does_not_hold_the_lease(self):
        nacked = self.queue.nack(self.job, delay=0)
        other = self.queue.lease_one()
        nacked.refresh_from_db()
        self.assertRefusedAll(nacked)
        self.queue.ack(other)

    def test_job_of_another_database_is_refused(self):
        self.job._state.db = "other"
        for call in (
            self.queue.ack,
            self.queue.nack,
            lambda job: self.queue.extend(job, 60),
            lambda job: self.queue.progress(job, 0.5),
        ):
            with self.assertRaisesMessage(QueueError, "in the database 'other'"):
                call(self.job)
        self.assertEqual(self.queue.get(id=self.job.id).state, "leased")

    def test_job_returned_by_extend_holds_the_lease(self):
        self.queue.ack(self.queue.extend(self.job, 60))
        self.assertEqual(self.queue.get(id=self.job.id).state, "done")

    def test_job_returned_by_extend_does_not_hold_a_lease_lost_meanwhile(self):
        """Between the two statements of extend()."""

        def get_after_loss(queue, *, id):
            self.take_away()
            return Job.objects.get(pk=id)

        with mock.patch.object(Queue, "get", get_after_loss):
            extended = self.queue.extend(self.job, 60)
        self.assertRefusedAll(extended)

    def test_job_keeps_its_lease_after_an_empty_lease_call(self):
        self.assertIsNone(self.queue.lease_one())
        self.queue.ack(self.job)


class ErrorTests(TestCase):
    """The database fails in the middle of a lease."""

    def setUp(self):
        self.queue = Queue()
        self.high = self.queue.enqueue("high", priority=1)
        self.low = self.queue.enqueue("low")

    def fail_at(self, number):
        """Let the lease of the lane of that number fail."""
        calls = []

        def lease(alias, claim, *rest):
            calls.append(claim)
            if len(calls) == number:
                raise OperationalError("gone")
            return self.lease(alias, claim, *rest)

        self.lease = transitions.lease
        return mock.patch.object(transitions, "lease", lease)

    def test_jobs_leased_before_an_error_are_returned(self):
        with self.fail_at(2):
            self.assertEqual(self.queue.lease(2), [self.high])
        self.assertEqual(self.queue.lease(2), [self.low])

    def test_error_is_raised_if_nothing_was_leased(self):
        with self.fail_at(1), self.assertRaises(OperationalError):
            self.queue.lease(2)
        self.assertEqual(self.queue.stats().ready, 2)


@override_settings(NOBROKER=LATE_RETRIES)
class ReapingByHandTests(TestCase):
    """With a new Queue for each call: no object or process needs to live long."""

    def setUp(self):
        Queue().enqueue({})
        self.job = Queue().lease_one()
        expire(self.job)

    def job_after_lease(self):
        """Lease with a new Queue; return the job after that."""
        Queue().lease_one()
        return Queue().get(id=self.job.id)

    def test_lease_reaps_only_jobs_noted_a_whole_timeout_ago(self):
        self.assertEqual(self.job_after_lease().state, "leased")
        seen_expired(self.job, seconds=15)
        self.assertEqual(self.job_after_lease().state, "leased")
        seen_expired(self.job, seconds=31)
        job = self.job_after_lease()
        self.assertEqual((job.state, job.lease_losses), ("ready", 1))

    def test_lease_does_not_reap_a_newly_noted_job(self):
        self.job_after_lease()
        Queue().enqueue({})
        other = Queue().lease_one()
        expire(other)
        seen_expired(self.job, seconds=31)
        self.assertEqual(self.job_after_lease().state, "ready")
        self.assertEqual(Queue().get(id=other.id).state, "leased")

    def test_delayed_reap_is_skipped(self):
        seen_expired(self.job, seconds=31)
        with mock.patch.object(reaping, "PATIENCE", -1):
            self.assertEqual(self.job_after_lease().state, "leased")
        self.assertEqual(self.job_after_lease().state, "ready")

    def test_queue_object_scans_only_every_few_seconds(self):
        queue = Queue()
        queue.lease_one()
        seen_expired(self.job, seconds=31)
        queue.lease_one()
        self.assertEqual(queue.get(id=self.job.id).state, "leased")
        queue._leaser._scanned_at -= 7.5
        queue.lease_one()
        self.assertEqual(queue.get(id=self.job.id).state, "ready")

    def test_renewed_lease_is_not_reaped(self):
        seen_expired(self.job, seconds=3600)
        alter(self.job, lease_expires_at=Ahead(-5))
        self.assertEqual(self.job_after_lease().state, "leased")


class PausedTests(TestCase):
    def test_nothing_is_leased_from_a_paused_queue(self):
        queue = Queue()
        job = queue.enqueue({})
        transitions.pause("default", queue.name)
        self.assertEqual(queue.lease(5), [])
        self.assertIsNone(queue.lease_one())
        transitions.resume("default", queue.name)
        self.assertEqual(queue.lease(5), [job])
