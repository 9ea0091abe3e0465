"""A death is reported once wherever it happens, and without the job's secrets."""

import io
import logging
from contextlib import suppress
from unittest import mock

from django.core import mail
from django.core.management import call_command
from django.db import transaction
from django.test import TestCase, override_settings, tag
from django.utils.log import AdminEmailHandler

from django_nobroker import Queue
from django_nobroker.models import Total
from tests.support.alerts import ADMIN, MAILERS, SECRET, leaking_handler, leaking_task
from tests.support.hooks import heard
from tests.support.rows import HOUR, expire, seen_expired
from tests.support.work import work


@tag("any-database")
@override_settings(ADMINS=[ADMIN], MAILERS=MAILERS, NOBROKER={"MAX_ATTEMPTS": 1})
class DeathTests(TestCase):
    def setUp(self):
        self.output = io.StringIO()
        self.console = logging.StreamHandler(self.output)
        self.console.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
        self.enterContext(mock.patch.object(logging.root, "handlers", [self.console]))
        self.signals = self.enterContext(heard("job_dead"))

    def leased(self):
        Queue().enqueue(1)
        return Queue().lease_one()

    def assert_reported_once(self, text):
        [message] = mail.outbox
        self.assertEqual(self.output.getvalue().count("ERROR "), 1)
        self.assertEqual((len(self.signals), Total.objects.get().dead), (1, 1))
        for report in (self.output.getvalue(), message.subject + message.body):
            self.assertIn(text, report)
            self.assertNotRegex(report, f"{SECRET}|\x1b|\r")

    def test_death_by_recover_is_reported_once(self):
        expire(self.leased())
        call_command("nobroker", "recover", stdout=io.StringIO())
        self.assert_reported_once("lease expired")

    def test_death_reaped_by_queue_lease_is_reported_once(self):
        expire(job := self.leased())
        seen_expired(job, seconds=HOUR)
        Queue().lease_one()
        self.assert_reported_once("lease expired")

    def test_death_by_nack_is_reported_once(self):
        Queue().nack(self.leased(), error="out of paper")
        self.assert_reported_once("out of paper")

    def test_nack_is_reported_only_if_it_commits(self):
        job = self.leased()
        with self.captureOnCommitCallbacks(execute=True):
            with suppress(KeyError), transaction.atomic():
                Queue().nack(job, error="rolled back")
                raise KeyError
            with transaction.atomic():
                Queue().nack(job, error=OSError("committed"))
            self.assertEqual(self.signals, [])
        self.assert_reported_once("committed")

    def test_death_by_nack_in_a_handler_is_reported_once(self):
        Queue().enqueue(1)
        work(lambda job: Queue().nack(job, error="out of paper"))
        self.assert_reported_once("out of paper")

    def test_payload_secrets_are_masked_except_for_receivers(self):
        Queue().enqueue({"token": SECRET})
        work(leaking_handler)
        self.assert_reported_once("bad ●")
        self.assertIn("FileNotFoundError: [Errno 2] refused\\x1b[2J\\r", self.output.getvalue())
        self.assertEqual(self.signals[0][2].args, (f"bad {SECRET}",))

    def test_secrets_of_a_large_payload_are_masked(self):
        Queue().enqueue({"token": SECRET, "text": "x" * 500_000})
        work(leaking_handler)
        self.assert_reported_once("bad ●")

    def test_task_secrets_are_masked(self):
        leaking_task.enqueue("ann", SECRET)
        work()
        self.assert_reported_once("bad ●")

    def test_task_is_logged_with_the_text_of_djangos_record(self):
        result = leaking_task.enqueue("ann", SECRET)
        work()
        self.assertEqual(self.output.getvalue().count("ERROR "), 1)
        text = f"Task id={result.id} path={leaking_task.module_path} state=FAILED"
        self.assertIn(text, self.output.getvalue())

    def test_dead_task_is_logged_once_if_only_our_logger_has_handlers(self):
        leaking_task.enqueue("ann", SECRET)
        handlers = [logging.root.handlers.pop(), AdminEmailHandler()]
        handlers[1].setLevel(logging.ERROR)
        with mock.patch.object(logging.getLogger("django_nobroker"), "handlers", handlers):
            work()
        self.assert_reported_once("The job is dead")

    def test_a_mail_handler_that_raises_stops_no_worker(self):
        logging.root.handlers.append(handler := AdminEmailHandler())
        handler.setLevel(logging.ERROR)
        Queue().enqueue_many([{"token": SECRET}] * 2)
        with mock.patch.object(handler, "send_mail", side_effect=OSError):
            self.assertEqual(work(leaking_handler).dead, 2)
        self.assertEqual(len(self.signals), 2)
        self.assertIn("could not report its outcome: OSError", self.output.getvalue())

    @override_settings(DEBUG=True)
    def test_debug_shows_the_traceback_of_the_first_failure(self):
        Queue().enqueue({"token": SECRET}, max_attempts=5)
        work(leaking_handler, max_jobs=1)
        self.assertRegex(self.output.getvalue(), r"(?s)WARNING .* Retrying in .*in leak\n.*bad ●")
