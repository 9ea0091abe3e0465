"""The task that calls `ack()` in its own transaction, after a slow request."""

from write_a_handler.ledger import book
from write_a_handler.models import Entry

from django_nobroker import Job
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story

from .elsewhere import cancel, expire_leases


class Booking(Story):
    def setUp(self):
        super().setUp()
        book.enqueue()

    def assert_booked(self, count, state):
        self.assertEqual((Entry.objects.count(), Job.objects.get().state), (count, state))

    def test_worker_crashes_after_the_commit(self):
        with self.each_job_twice():
            self.settle()
        self.assert_booked(1, "done")

    def test_job_is_cancelled_before_the_ack(self):
        service.meanwhile(lambda: cancel(Job.objects.all()))
        self.settle()
        self.assert_booked(0, "cancelled")

    def test_another_worker_finishes_the_job_first(self):
        def take_over():
            expire_leases()
            self.settle()

        service.meanwhile(take_over)
        self.settle()
        self.assertEqual(len(service.ledger), 2)
        self.assert_booked(1, "done")
