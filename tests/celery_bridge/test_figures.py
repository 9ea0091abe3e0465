"""The figures of Celery's tasks count their runs, whichever jobs carry them."""

from django.test import TestCase

from django_nobroker import Job
from django_nobroker.models import TaskTotal, Total
from tests.support.work import Quiet, work

from .base import BridgeMixin


class FigureTests(BridgeMixin, Quiet, TestCase):
    def counted(self, name):
        work(queues=["*"])
        return TaskTotal.objects.values_list("done", "failed", "dead").get(name=name)

    def test_retry_after_an_error_is_a_failed_attempt(self):
        self.task("flaky").delay(2)
        self.assertEqual(self.counted("flaky"), (1, 2, 0))
        self.assertEqual(Total.objects.values_list("done", "failed").get(), (1, 2))

    def test_retry_is_a_failure_only_while_it_handles_an_error(self):
        @self.app.task(name="poll", bind=True, default_retry_delay=0, shared=False)
        def poll(task):
            try:
                is_ready = {1: False, 2: True}[task.request.retries]
            except KeyError:
                task.retry()
            if not is_ready:
                task.retry()

        poll.delay()
        self.assertEqual(self.counted("poll"), (1, 1, 0))

    def test_task_that_polls_in_vain_has_no_success(self):
        @self.app.task(name="in_vain", bind=True, max_retries=3, shared=False)
        def in_vain(task):
            task.retry(countdown=0)

        in_vain.delay()
        self.assertEqual(self.counted("in_vain"), (0, 1, 1))

    def test_periodic_task_counts_once(self):
        Job.objects.create(task="echo", payload_text='{"args": [1], "kwargs": {}}')
        self.assertEqual(self.counted("echo"), (1, 0, 0))
        self.assertEqual(Job.objects.filter(task="echo", state="done").count(), 2)
