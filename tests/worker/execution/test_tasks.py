"""Tasks as a worker runs them: results, signals, and what this release does not know."""

from unittest import mock, skipUnless

from django.db import OperationalError
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.rows import insert
from tests.support.tasks import drain
from tests.support.work import Quiet

if SUPPORTED:
    from django_nobroker.tasks import results
    from django_nobroker.tasks.framework import TaskResultStatus
    from tests import task_samples as samples

TAGS = ["inserts", "writes"]


class RunMixin(Quiet):
    def test_task_receives_its_arguments_and_stores_its_result(self):
        results = [samples.add.enqueue(1, b=2), samples.add_async.enqueue("a", b="b")]
        self.assertEqual(drain().succeeded, 2)
        for result, value in zip(results, (3, "ab"), strict=True):
            result.refresh()
            self.assertEqual(result.status, TaskResultStatus.SUCCESSFUL)
            self.assertEqual(result.return_value, value)
            self.assertEqual((result.attempts, result.errors), (1, []))
            self.assertLessEqual(result.enqueued_at, result.started_at)
            # A prefetched job may be released and claimed again.
            self.assertLessEqual(result.started_at, result.last_attempted_at)
            self.assertLessEqual(result.last_attempted_at, result.finished_at)

    def test_context_describes_the_running_attempt(self):
        result = samples.tell.enqueue()
        drain()
        result.refresh()
        known, job_id, attempt, workers, status = result.return_value
        self.assertEqual((known, job_id), (result.id, int(result.id)))
        self.assertEqual((attempt, workers, status), (1, result.worker_ids, "RUNNING"))

    def test_context_describes_a_second_attempt(self):
        result = samples.fail_once.enqueue()
        drain()
        drain()
        result.refresh()
        self.assertEqual((result.return_value, result.attempts), ([1, 2], 2))
        self.assertEqual(len(result.errors), 1)

    def test_connection_loss_before_the_call_costs_no_attempt(self):
        result = samples.fail_once.enqueue()
        drain(max_jobs=1)
        with mock.patch.object(results, "running", side_effect=OperationalError("gone")):
            self.assertEqual(drain().failed, 0)
        job = Job.objects.get(pk=result.id)
        self.assertEqual((job.state, job.attempts, job.failed_attempts.count()), ("ready", 1, 1))

    def test_task_fails_after_the_max_attempts_of_its_policy(self):
        result = samples.fail_twice.enqueue()
        drain()
        drain()
        result.refresh()
        self.assertEqual((result.status, result.attempts), (TaskResultStatus.FAILED, 2))
        self.assertEqual([error.exception_class for error in result.errors], [ValueError] * 2)

    @tag("lengthy")
    def test_unserializable_result_kills_the_job_at_once(self):
        for kind in ("lambda", "nan", "set", "key", "bytes", "itself"):
            samples.return_what_json_cannot_hold.enqueue(kind)
        self.assertEqual(drain().dead, 6)
        for job in Job.objects.all():
            self.assertEqual((job.state, job.attempts, job.result), ("dead", 1, None))
            self.assertTrue(job.last_error)

    def test_reject_snooze_and_retry_work_in_tasks(self):
        for what in ("reject", "snooze", "retry"):
            samples.choose.enqueue(what)
        drain()
        states = [(job.state, job.attempts) for job in Job.objects.order_by("id")]
        self.assertEqual(states, [("dead", 1), ("ready", 0), ("ready", 1)])

    def test_tasks_run_beside_payload_jobs_that_have_no_handler(self):
        waiting = Queue().enqueue_many(range(5))
        samples.add.enqueue(1)
        self.assertEqual(drain().succeeded, 1)
        self.assertEqual(Queue().stats().ready, len(waiting))

    def test_malformed_task_payloads_die_without_affecting_others(self):
        for payload in ("{broken", "[]", "5", '{"args": 5}', '{"kwargs": []}', "null"):
            insert(payload, task="tests.task_samples.add")
        good = samples.add.enqueue(1)
        stats = drain()
        self.assertEqual((stats.succeeded, stats.dead), (1, 6))
        good.refresh()
        self.assertEqual(good.return_value, 1)


@skipUnless(SUPPORTED, "needs a tasks framework")
class InlineTests(RunMixin, TestCase):
    pass


@tag("exhaustive")
@skipUnless(SUPPORTED, "needs a tasks framework")
class ThreadedTests(RunMixin, TransactionTestCase):
    pass
