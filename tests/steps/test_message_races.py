"""A sender's open transaction at each point of a job's wait, on separate connections."""

import threading
from contextlib import contextmanager
from unittest import mock

from django.db import connection, transaction
from django.test import TransactionTestCase, skipUnlessDBFeature, tag

from django_nobroker import Job, Queue, send, transitions
from django_nobroker.models import Attempt
from django_nobroker.testing import run_due
from tests.support.elsewhere import Elsewhere
from tests.support.work import DEADLINE, Background, Quiet, elsewhere, eventually, fresh, worker


@skipUnlessDBFeature("has_select_for_update")
@tag("dialect")
class OpenSendTests(Quiet, TransactionTestCase):
    def race(self, point, *, commit):
        """Send when the handler is at a point, and end the transaction after it has gone on."""
        reached, sent, passed = (threading.Event() for _ in range(3))
        received = []

        def pause(here):
            if here == point and not reached.is_set():
                reached.set()
                sent.wait(DEADLINE)
                passed.set()

        def handler(job):
            job.step("first", int)
            pause("before the wait")
            try:
                received.append(job.receive("go"))
            finally:
                pause("before the suspension")

        def send_slowly():
            with transaction.atomic():
                send(job, "go", "first")
                sent.set()
                passed.wait(DEADLINE)
                # Lets the worker reach the lock. The outcome is the same if it does not.
                threading.Event().wait(0.1)
                transaction.set_rollback(not commit)

        job = Queue().enqueue(None)
        with Background(worker(handler, burst=False)):
            self.assertTrue(reached.wait(DEADLINE))
            Elsewhere(send_slowly).answer()
            if not commit:
                eventually(lambda: fresh(job).snoozes and fresh(job).state == "ready")
                self.assertEqual(send(job, "go", "second"), 1)
            eventually(lambda: fresh(job).state == "done")
        self.assertEqual(received, ["first" if commit else "second"])
        self.assertFalse(Attempt.objects.exists())

    def test_commit_wakes_the_job_and_rollback_does_not(self):
        for point in ("before the wait", "before the suspension"):
            for commit in (True, False):
                with self.subTest(point, commit=commit):
                    self.race(point, commit=commit)

    def test_message_is_received_under_repeatable_read(self):
        for point in ("before the wait", "before the suspension"):
            with self.subTest(point), repeatable_read():
                self.race(point, commit=True)

    def test_open_send_leaves_the_row_of_its_job_unlocked(self):
        job = Queue().enqueue(None)
        run_due(handler=lambda job: job.receive("go"))
        with transaction.atomic():
            send(job, "go")
            with elsewhere(), transaction.atomic():
                self.assertTrue(Job.objects.select_for_update(skip_locked=True))
        self.assertEqual(Job.objects.due().get(), job)

    def test_worker_delivers_once_the_row_of_the_job_is_unlocked(self):
        job = Queue().enqueue(None)
        run_due(handler=lambda job: job.receive("go"))
        with transaction.atomic():
            Job.objects.select_for_update().get()
            with elsewhere():
                self.assertEqual(send(job, "go"), 1)
                self.assertFalse(transitions.messages.deliver("default"))
        self.assertEqual(run_due(handler=lambda job: job.receive("go")).succeeded, 1)

    def test_sender_with_an_old_snapshot_is_second(self):
        job = Queue().enqueue(None)
        with repeatable_read(), elsewhere(), transaction.atomic():
            Job.objects.count()
            Elsewhere(send, job, "go", "first").answer()
            self.assertEqual(send(job, "go", "second"), 0)

    def test_one_of_two_senders_wins(self):
        job = Queue().enqueue(None)
        with transaction.atomic():
            send(job, "go", "first")
            second = Elsewhere(send, job, "go", "second")
            second.wait(0.1)
        self.assertEqual((second.answer(), job.steps.get().value), (0, '"first"'))


@contextmanager
def repeatable_read():
    """Use that isolation level for the connections that are opened in the block."""
    level = "repeatable read"
    if connection.vendor == "postgresql":
        from django.db.backends.postgresql.psycopg_any import IsolationLevel

        level = IsolationLevel.REPEATABLE_READ
    with mock.patch.dict(connection.settings_dict["OPTIONS"], isolation_level=level):
        yield
