"""job.step() and job.sleep(), and what people can see and do with a resumable job."""

import json
from contextlib import suppress
from datetime import timedelta
from unittest import mock

from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.urls import reverse
from django.utils import timezone

from django_nobroker import Job, Limit, Queue, Reject, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.exceptions import Interrupted, QueueError
from django_nobroker.models import Step
from django_nobroker.tasks.framework import task, task_finished
from django_nobroker.testing import run_due, run_interrupted
from tests.support.steps import nobroker
from tests.support.work import Quiet, fresh, run, work, worker

from .tables import Row, Tables, counts, increment


@task(takes_context=True)
def everything(context):
    with context.job.each(Row.objects.all(), 4) as rows:
        for row in rows:
            increment(row)
    context.job.sleep("wait", timedelta(days=3))
    return context.job.step("total", dict, name=sum(counts()))


class StepTests(Quiet, Tables, TestCase):
    def test_task_resumes_after_each_checkpoint(self):
        result = everything.enqueue()
        run_interrupted()
        result.refresh()
        self.assertEqual(result.return_value, {"name": 10})

    @override_settings(TASKS={"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}})
    def test_immediate_backend_stores_no_steps(self):
        self.assertEqual(everything.enqueue().return_value, {"name": 10})
        self.assertFalse(Step.objects.exists())

    def test_result_that_is_not_json_rolls_back(self):
        job = Queue().enqueue(None)
        run_due(handler=lambda job: job.step("new", Row.objects.create, id=11))
        self.assertEqual((fresh(job).state, Row.objects.count()), ("dead", 10))
        self.assertIn("the result of step 'new' is a Row", fresh(job).last_error)

    def test_invalid_step_names_kill_the_job(self):
        for names, message in [(["a", "a"], "used twice"), ([""], "name"), ([1], "a string")]:
            job = Queue().enqueue(names)
            run_interrupted(handler=lambda job: [job.step(name, int) for name in job.payload])
            self.assertEqual(fresh(job).state, "dead")
            self.assertIn(message, fresh(job).last_error)

    def test_step_keeps_the_reported_progress(self):
        job = Queue().enqueue(None)
        run_due(handler=lambda job: job.step("a", Queue().progress, job, 0.5, "half"))
        self.assertEqual((fresh(job).progress, fresh(job).progress_note), (0.5, "half"))

    def test_failed_step_can_be_called_again(self):
        def handler(job):
            with suppress(ValueError):
                job.step("parse", int, "one")
            job.step("parse", int, "1")

        Queue().enqueue(None)
        self.assertEqual((run_due(handler=handler).succeeded, Step.objects.get().value), (1, "1"))

    @tag("lengthy")
    def test_suspended_task_is_not_finished(self):
        task_finished.connect(receiver := lambda task_result, **kwargs: seen.append(task_result))
        self.addCleanup(task_finished.disconnect, receiver)
        result, seen = everything.enqueue(), []
        run_due()
        result.refresh()
        self.assertEqual((result.status, result.errors, seen), ("READY", [], []))
        nobroker("retry", result.id, "--yes")
        run_due()
        self.assertEqual([(one.status, one.attempts) for one in seen], [("SUCCESSFUL", 1)])

    def test_run_interrupted_stops_a_job_that_never_ends(self):
        Queue().enqueue(None)
        with self.assertRaisesMessage(QueueError, "more than 5 steps"):
            run_interrupted(handler=lambda job: job.sleep(str(job.fence), 60), max_steps=5)

    def test_job_that_is_not_running(self):
        with self.assertRaisesMessage(QueueError, "is not running in this process"):
            Queue().enqueue(None).step("a", int)
        with self.assertRaisesMessage(QueueError, "is not running in this process"):
            async_to_sync(Queue().enqueue(None).areceive)("a")

    def test_async_forms_call_the_mocks_of_the_sync_forms(self):
        job = Job(queue="default")
        with mock.patch.multiple(Job, sleep=mock.DEFAULT, receive=mock.DEFAULT) as mocks:
            async_to_sync(job.asleep)("wait", 60)
            self.assertIs(async_to_sync(job.areceive)("approval"), mocks["receive"].return_value)
        mocks["sleep"].assert_called_once_with("wait", 60)

    @tag("lengthy")
    def test_interruptions_before_a_checkpoint_do_not_count(self):
        def handler(job):
            if (number := Step.objects.count()) < 15:
                job.step(str(number), int)
                raise Interrupted

        job = Queue().enqueue(None, max_attempts=2)
        run_due(handler=handler)
        self.assertEqual(fresh(job).state, "done")

    def test_steps_of_deleted_jobs_are_removed(self):
        kept, deleted = Queue().enqueue_many([1, 2])
        run_due(handler=lambda job: job.step("a", int))
        transitions.delete(Job.objects.filter(pk=deleted.pk))
        run_due()
        self.assertEqual(Step.objects.get().job_id, kept.pk)


class SleepTests(Quiet, TestCase):
    @staticmethod
    def handler(job):
        with suppress(Exception):
            job.sleep("wait", timedelta(days=3))

    def setUp(self):
        super().setUp()
        self.job = Queue().enqueue(None, max_attempts=1)
        run_due(handler=self.handler)

    def assertSleeps(self):
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts, job.leased_by), ("ready", 0, ""))
        self.assertGreater(job.available_at, timezone.now() + timedelta(days=2))

    def test_sleeping_job_is_not_held(self):
        self.assertSleeps()
        self.assertIn("wait: sleeping until", nobroker("show", self.job.pk))

    def test_early_start_keeps_the_deadline(self):
        deadline = Step.objects.get().wake_at
        Job.objects.update(available_at=Now())
        self.assertEqual(run_due(handler=self.handler).leased, 1)
        self.assertSleeps()
        self.assertEqual(Step.objects.get().wake_at, deadline)

    def test_crash_before_the_suspension_does_not_leave_the_job_retrying(self):
        Job.objects.update(available_at=Now(), attempts=1, max_attempts=3)
        run_due(handler=self.handler)
        self.assertSleeps()

    @tag("lengthy")
    def test_sleeping_job_frees_its_limit_and_keeps_its_place_in_order(self):
        limited = Queue().enqueue_many([1, 2], limit=Limit(1))
        ordered = Queue().enqueue_many([1, 2], ordered="key")
        run_due(handler=self.handler)
        self.assertEqual([job.steps.count() for job in limited + ordered], [1, 1, 1, 0])
        self.assertIn("Scheduled", nobroker("show", limited[0].pk))
        nobroker("retry", limited[0].pk, ordered[0].pk, "--yes")
        self.assertEqual(run_due(handler=self.handler).succeeded, 2)

    def test_sleeping_job_does_not_expire(self):
        Job.objects.update(started_at=Ahead(-20), expires_at=Ahead(-10))
        transitions.edit(Job.objects.all(), run_now=True)
        self.assertEqual(run_due(handler=self.handler).succeeded, 1)

    def test_run_now_ends_the_sleep(self):
        transitions.edit(Job.objects.delayed(), run_now=True)
        self.assertEqual(run_due(handler=self.handler).succeeded, 1)


class RepairTests(Quiet, Tables, TestCase):
    def setUp(self):
        super().setUp()
        self.client.force_login(User.objects.create_superuser("admin"))
        self.job, self.calls, self.is_broken = Queue().enqueue(None), [], True
        run_due(handler=self.handler)
        self.is_broken = False

    def handler(self, job):
        job.step("<first>", self.calls.append, 1)
        job.step("second", self.calls.append, 2)
        with job.each(Row.objects.all(), 4, name="third") as rows:
            for row in rows:
                if self.is_broken and row.pk == 5:
                    raise Reject
                increment(row)

    def act(self, name):
        url = reverse("admin:nobroker_job_act", args=[self.job.pk, name])
        self.client.post(url, {"confirmed": "yes"})
        self.assertEqual(run_due(handler=self.handler).succeeded, 1)

    @tag("lengthy")
    def test_retry_resumes_from_the_checkpoints(self):
        self.act("retry")
        self.assertEqual((self.calls, counts()), ([1, 2], [1] * 10))

    @tag("lengthy")
    def test_restart_discards_the_checkpoints(self):
        self.act("restart")
        self.assertEqual((self.calls, counts()), ([1, 2, 1, 2], [2] * 4 + [1] * 6))

    @tag("lengthy")
    def test_restart_from_the_terminal(self):
        self.assertIn("restarted", nobroker("retry", "-q", "default", "--restart", "--yes"))
        run_due(handler=self.handler)
        self.assertEqual(self.calls, [1, 2, 1, 2])

    def test_restart_leaves_unfinished_jobs_alone(self):
        Queue().requeue_dead()
        self.assertEqual((transitions.restart(Job.objects.all()), Step.objects.count()), (0, 3))

    @tag("lengthy")
    def test_steps_are_shown(self):
        page = self.client.get(reverse("admin:nobroker_job_change", args=[self.job.pk]))
        for text in ("&lt;first&gt;: done", "third: 4 of 10 rows, about", "Restart"):
            self.assertContains(page, text)
        shown = json.loads(nobroker("show", self.job.pk, "--json"))["steps"]
        self.assertEqual([step["name"] for step in shown], ["<first>", "second", "third"])


class ThreadedTests(Quiet, Tables, TransactionTestCase):
    def test_shutdown_stops_after_the_chunk_without_using_an_attempt(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows:
                for row in rows:
                    stopping.stop()
                    increment(row)

        job = Queue().enqueue(None, max_attempts=1)
        run(stopping := worker(handler))
        job = fresh(job)
        self.assertEqual((job.state, job.attempts, job.failed_attempts.count()), ("ready", 0, 0))
        self.assertEqual((counts(), job.progress), ([1] * 3 + [0] * 7, 0.3))

    @tag("lengthy")
    def test_async_handler_resumes_from_its_checkpoints(self):
        results = []

        async def create():
            return (await Row.objects.acreate(id=11)).pk

        async def handler(job):
            results.append(await job.astep("create", create))
            async with job.each(Row.objects.all(), 3) as rows:
                async for row in rows:
                    row.count += 1
                    await row.asave()
                    if row.pk == 5 and len(results) == 1:
                        raise Reject
            await job.asleep("wait", 3600)

        Queue().enqueue(None)
        work(handler)
        self.assertEqual(counts(), [1] * 3 + [0] * 8)
        Queue().requeue_dead()
        work(handler)
        self.assertEqual((results, counts()), ([11, 11], [1] * 11))
        self.assertEqual((Job.objects.delayed().count(), Job.objects.get().attempts), (1, 0))
