"""Mail to ADMINS that is itself sent by a task."""

import logging
from unittest import mock

from django.test import TestCase, override_settings, tag
from django.utils.log import AdminEmailHandler

from django_nobroker import Job
from django_nobroker.testing import run_due

from .base import BridgeMixin


@override_settings(ADMINS=["ops@example.org"])
class MailLoopTests(BridgeMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(AdminEmailHandler, "send_mail", self.send))

    def send(self, *args, **kwargs):
        """Send through a task that retries and then fails, as if the mail server were down."""
        if Job.objects.count() < 30:
            self.task("flaky").delay(9)

    def deaths(self):
        self.send()
        run_due()
        return Job.objects.dead().count()

    def test_death_of_the_report_is_not_mailed(self):
        self.assertEqual(self.deaths(), 2)

    @tag("lengthy")
    def test_mail_handler_on_the_root_logger_causes_no_loop(self):
        handler = AdminEmailHandler()
        handler.setLevel(logging.ERROR)
        self.enterContext(mock.patch.object(logging.getLogger(), "handlers", [handler]))
        self.enterContext(mock.patch("celery.app.trace.logger.disabled", False))
        # Celery's own record and ours are each mailed once.
        self.assertEqual(self.deaths(), 3)
