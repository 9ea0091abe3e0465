"""wait() and async_wait()."""

from datetime import timedelta
from unittest import mock

from asgiref.sync import async_to_sync
from django.db import transaction
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import JobNotFound, Queue, QueueError, async_wait, wait
from django_nobroker.models import WorkerProcess
from django_nobroker.testing import run_due
from tests.support.work import DEADLINE, Background, Quiet, fresh, states, work, worker
from tests.task_samples import add, fail_twice

BOTH = (wait, async_to_sync(async_wait))


@tag("exhaustive")
class WorkerTests(TransactionTestCase):
    def test_wait_returns_the_finished_job_or_result(self):
        with Background(worker(lambda job: None, burst=False)):
            for call in BOTH:
                self.assertEqual(call(add.enqueue(1, 2), DEADLINE).return_value, 3)
                self.assertEqual(len(call(fail_twice.enqueue(), DEADLINE).errors), 2)
                self.assertEqual(call(Queue().enqueue(1, delay=0.05), DEADLINE).state, "done")
                self.assertEqual(call(Queue().enqueue(1, expires=0), DEADLINE).state, "cancelled")


class InsideJobTests(Quiet, TransactionTestCase):
    def wait_for_child(self, job):
        if job.payload == "parent":
            wait(Queue().enqueue("child", delay=DEADLINE), 0)

    def test_job_is_dead_if_no_other_slot_could_run_its_child(self):
        parent = Queue().enqueue("parent")
        work(self.wait_for_child)
        self.assertEqual(states(parent), ["dead"])
        self.assertIn("after=", fresh(parent).last_error)

    def test_job_is_retried_if_another_worker_could(self):
        WorkerProcess.objects.create(identity="other", queues="default")
        parent = Queue().enqueue("parent")
        work(self.wait_for_child, max_jobs=1)
        self.assertEqual(states(parent), ["ready"])
        self.assertIn("TimeoutError", fresh(parent).last_error)


class WaitTests(TestCase):
    def test_timeout_error_names_the_job(self):
        for call in BOTH:
            for waiting in (add.enqueue(1), Queue().enqueue(1)):
                with self.assertRaisesMessage(TimeoutError, f"job {waiting.id} in queue default"):
                    call(waiting, timedelta(milliseconds=20))

    def test_every_field_is_loaded_for_async_callers(self):
        job, _ = Queue().enqueue_many([1, 2])
        run_due("default", mock.Mock())
        self.assertEqual(wait(job, 0).get_deferred_fields(), set())

    def test_wait_in_a_transaction_is_refused(self):
        for call in BOTH:
            for waiting in (add.enqueue(1), Queue().enqueue(1)):
                with transaction.atomic(), self.assertRaisesMessage(QueueError, "transaction"):
                    call(waiting, DEADLINE)

    def test_deleted_job_raises_job_not_found(self):
        job = Queue().enqueue(1)
        Queue().purge()
        self.assertRaises(JobNotFound, wait, job, DEADLINE)

    def test_invalid_arguments_are_refused(self):
        self.assertRaisesMessage(TypeError, "a Job or a TaskResult", wait, None, 1)
        for timeout in (None, -1, "1", float("inf")):
            self.assertRaisesMessage(QueueError, "timeout", wait, Queue().enqueue(1), timeout)
