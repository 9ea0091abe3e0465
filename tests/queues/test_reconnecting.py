"""A dead connection fails one call at most, in a program that has no requests."""

from unittest import skipIf, skipUnless

from django.db import Error, connection, transaction
from django.test import TransactionTestCase, tag

from django_nobroker import Batch, Job, Queue, send, task, unschedule, wait
from django_nobroker.tasks import SUPPORTED
from tests.concurrency.stage import cut_other_sessions, other_sessions
from tests.support.work import elsewhere, eventually

TAGS = ["locks", "driver"]

if SUPPORTED:

    @task
    def greet():
        pass


def end_session():
    connection.ensure_connection()
    with elsewhere():
        cut_other_sessions()
        eventually(lambda: not other_sessions())


@skipIf(connection.vendor == "sqlite", "needs a server")
class DeadConnectionTests(TransactionTestCase):
    def setUp(self):
        self.queue = Queue()
        self.addCleanup(connection.close)

    def fails_once(self, call, *args, **kwargs):
        end_session()
        with self.assertRaises(Error):
            call(*args, **kwargs)
        return call(*args, **kwargs)

    def test_enqueue_is_not_repeated(self):
        for name in ("enqueue", "enqueue_many", "enqueue_on_commit"):
            self.fails_once(getattr(self.queue, name), [1])
        self.assertEqual(Job.objects.count(), 3)

    @tag("dialect")
    def test_consumer_goes_on(self):
        self.queue.enqueue(1)
        self.fails_once(self.queue.nack, self.fails_once(self.queue.lease_one), delay=0)
        job = self.fails_once(self.queue.extend, self.queue.lease_one(), 60)
        self.fails_once(self.queue.progress, job, 0.5)
        self.fails_once(self.queue.ack, job)
        self.assertEqual(self.fails_once(wait, job, 0).state, "done")

    def test_other_calls_reconnect(self):
        job = self.queue.enqueue(1)
        self.fails_once(send, job, "approved")
        self.fails_once(self.queue.get, job)
        self.fails_once(self.queue.jobs.run_now)
        self.fails_once(self.queue.cancel, job)
        self.fails_once(unschedule, "nightly")
        self.fails_once(Batch.about, "shop.order:1")
        for name in ("stats", "list_jobs", "dlq", "requeue_dead", "pause", "resume", "purge"):
            with self.subTest(name):
                self.fails_once(getattr(self.queue, name))

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_tasks_and_results_reconnect(self):
        self.fails_once(self.fails_once(greet.enqueue).refresh)
        self.assertEqual(Job.objects.count(), 1)

    def test_manual_transaction_is_not_continued_on_a_new_connection(self):
        transaction.set_autocommit(False)
        end_session()
        for _ in range(2):
            with self.assertRaises(Error):
                self.queue.stats()

    def test_atomic_block_is_not_continued_on_a_new_connection(self):
        with self.assertRaises(Error), transaction.atomic():
            end_session()
            with self.assertRaises(Error):
                self.queue.stats()
            self.queue.enqueue(1)
        self.assertFalse(Job.objects.exists())
