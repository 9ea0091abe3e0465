"""What Celery's tracer logs."""

from unittest import mock
from uuid import uuid4

from django.test import TestCase, tag

from django_nobroker.testing import run_due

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
