"""What Celery's tracer and a worker log."""

from unittest import mock
from uuid import uuid4

from django.test import TestCase, tag

from django_nobroker import Job
from django_nobroker.testing import run_due
from tests.support.bridge import WorkerTestCase
from tests.support.logs import messages

from .base import BridgeMixin


@tag("any-database")
class LogTests(BridgeMixin, TestCase):
    def test_secrets_are_masked(self):
        secret = uuid4().hex
        self.task("shop.log-in").delay("ann", secret)
        self.task("echo").delay({"token": secret})
        with (
            mock.patch("celery.app.trace.logger.disabled", False),
            self.assertLogs("celery.app.trace") as logs,
        ):
            run_due()
        text = str([*logs.output, *map(vars, logs.records)])
        self.assertIn("ConnectionError: ann cannot log in", text)
        self.assertIn("succeeded", text)
        self.assertNotIn(secret, text)

    def test_dead_task_is_not_explained_by_an_option_that_celery_lacks(self):
        self.task("shop.log-in").delay("ann", uuid4().hex)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            run_due()
        self.assertRegex(logs.records[0].getMessage(), r"The job is dead\.$")


@tag("any-database")
class WorkerLogTests(WorkerTestCase):
    def test_task_logger_is_printed_once_without_logging_settings(self):
        self.task("complain").delay()
        said = self.worker(None, "--burst").wait()
        self.assertEqual((said.count("The shop is closed."), said.count("Worker stopping")), (1, 1))

    def test_job_log_handler_gets_the_lines_and_celery_still_prints_them(self):
        self.task("complain").delay()
        said = self.worker(None, "--burst", "--settings=tests.logs.settings").wait()
        [[own, tracer]] = messages(Job.objects.get())
        self.assertEqual((own, said.count(own)), ("The shop is closed.", 1))
        self.assertIn("succeeded", tracer)
        self.assertRegex(said, r"complain\[.*\]: The shop is closed")

    def test_receiver_that_configures_logging_again_disables_no_logger(self):
        self.app.send_task("greet")
        nobroker = {"CELERY_APP": "tests.celery_bridge.relogging.app"}
        worker = self.worker(None, nobroker=nobroker)
        for text in ("schedule 'report' cannot be published", "Message Error", "Hello from"):
            self.wait_until_said(worker, text)
