"""@policy(on_dead=...): exactly one job for each death, in the same transaction."""

import sys
from unittest import mock

from django.db import transaction
from django.test import TestCase, override_settings, tag
from django.utils import translation

from django_nobroker import Job, LeaseLost, Queue, QueueError, Reject, Retry, policy, transitions
from django_nobroker.exceptions import Interrupted, StepError
from django_nobroker.output.texts import JobTexts
from django_nobroker.reports.jobs.facts import facts
from django_nobroker.tasks.framework import task
from django_nobroker.testing import JobAssertions, run_due
from tests.support.hooks import clean_up, received
from tests.support.rows import expire, insert

HANDLED = {"QUEUES": {"default": {"HANDLER": f"{__name__}.handler"}}}


@task
@policy(max_attempts=2, backoff={"base": 0}, on_dead=clean_up)
def charge(fails=True):
    if fails:
        raise ValueError


@task
@policy(max_attempts=1, atomic=True, on_dead=charge)
async def refund():
    raise ValueError


def handler(job):
    raise ValueError


class OnDeadTests(JobAssertions, TestCase):
    def setUp(self):
        received.clear()
        self.addCleanup(policy(), handler)
        policy(on_dead="failures")(handler)

    def test_task_is_enqueued_after_the_last_attempt_only(self):
        dead_id = int(charge.enqueue().id)
        charge.enqueue(fails=False)
        Queue().cancel(id=int(charge.enqueue().id))
        charge.using(expires=0).enqueue()
        run_due()
        self.assertEqual(received, [dead_id])
        hook = Job.objects.get(queue="hooks")
        self.assertEqual((hook.priority, hook.max_attempts), (5, 7))

    def test_both_jobs_show_the_hook(self):
        charge.enqueue()
        run_due()
        jobs = list(Job.objects.order_by("id"))
        dead, hook = ({f.name: f.display for f in facts(job, JobTexts(job))} for job in jobs)
        self.assertEqual(dead["on_dead"], clean_up.module_path)
        self.assertEqual(hook["dead_job"], str(jobs[0].id))

    def test_hook_runs_for_each_death(self):
        dead_id = int(charge.enqueue().id)
        run_due()
        Queue().requeue_dead()
        run_due()
        self.assertEqual(received, [dead_id, dead_id])

    def test_hook_queue_gets_the_job_id(self):
        job = Queue().enqueue({}, max_attempts=1)
        run_due("default", handler)
        self.assertEnqueued("failures", {"id": job.id}, count=1)

    @tag("lengthy")
    def test_hook_runs_for_any_error_of_an_explicit_handler(self):
        for error in (Reject, Retry, StepError, Interrupted, SystemExit):
            with self.subTest(error):

                @policy(on_dead="failures")
                def fail(job, error=error):
                    raise error

                job = Queue().enqueue(None, max_attempts=1)
                run_due("default", fail)
                self.assertEnqueued("failures", {"id": job.id}, count=1)

    @tag("exhaustive")
    @override_settings(NOBROKER={"UNKNOWN_GRACE": 0})
    def test_hook_runs_for_a_task_that_cannot_be_called(self):
        for change in ({"task": "gone.task"}, {"task": "os.getcwd"}, {"payload_text": "1"}):
            with self.subTest(change):
                pk = int(charge.enqueue().id)
                Job.objects.filter(pk=pk).update(**change)
                run_due("default")
                self.assertEnqueued(clean_up, args=[pk], count=1)

    def test_dead_hooks_start_no_loop(self):
        Queue("failures").enqueue({})
        refund.enqueue()
        run_due(None, policy(on_dead="failures", retry_on=())(handler))
        self.assertEqual([job.state for job in Job.objects.all()], ["dead"] * 4)

    @override_settings(NOBROKER=HANDLED)
    def test_nack_writes_the_hook_in_its_transaction(self):
        queue = Queue(max_attempts=1)
        queue.enqueue({})
        job = queue.lease_one()
        with transaction.atomic():
            queue.nack(job)
            transaction.set_rollback(True)
        self.assertNothingEnqueued("failures")
        queue.nack(job)
        self.assertRaises(LeaseLost, queue.nack, job)
        self.assertEnqueued("failures", {"id": job.id}, count=1)

    def test_reaper_enqueues_the_hook_without_importing_the_task(self):
        result = refund.enqueue()
        job = Queue().enqueue({}, max_attempts=1)
        with self.settings(NOBROKER=HANDLED):
            expire(*Queue().lease(2))
        with mock.patch.dict(sys.modules):
            del sys.modules[__name__]
            list(transitions.recover("default", mock.Mock()))
            self.assertNotIn(__name__, sys.modules)
        [hook] = self.assertEnqueued(charge, args=[int(result.id)])
        self.assertEqual(hook.max_attempts, 2)
        self.assertEnqueued("failures", {"id": job.id}, count=1)

    def test_hook_runs_for_a_row_from_another_program(self):
        insert(task=charge.module_path, max_attempts=1)
        run_due()
        self.assertEqual(received, [Job.objects.get(state="dead").id])

    @override_settings(NOBROKER={"MIDDLEWARE": ["django_nobroker.middleware.LocaleMiddleware"]})
    def test_metadata_is_inherited(self):
        with translation.override("de"):
            charge.enqueue()
        run_due()
        self.assertIn("de", Job.objects.get(queue="hooks").metadata.values())

    def test_invalid_hook_in_a_row_does_not_prevent_the_burial(self):
        for hook in (
            '{"queue": 1}',
            '{"queue": "a", "task": []}',
            '{"queue": "a", "priority": []}',
        ):
            insert(metadata=f'{{"nobroker": {{"on_dead": {hook}}}}}', max_attempts=1)
            with self.subTest(hook), self.assertLogs("django_nobroker", "ERROR"):
                self.assertEqual(Queue().nack(Queue().lease_one()).state, "dead")
        self.assertNothingEnqueued()

    def test_immediate_backend_runs_the_hook(self):
        backend = {"BACKEND": "django_nobroker.testing.ImmediateBackend", "QUEUES": []}
        with self.settings(TASKS={"default": backend}):
            result = charge.enqueue()
            refund.enqueue()
        self.assertEqual(received, [int(result.id)])

    def test_invalid_hook_is_refused_at_definition(self):
        for hook in (print, "", "two words", 7, [clean_up]):
            with self.subTest(hook), self.assertRaisesMessage(QueueError, "on_dead must be"):
                policy(on_dead=hook)
