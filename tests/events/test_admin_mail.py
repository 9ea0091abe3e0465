"""With Django's default logging, ADMINS hear once of each job that dies."""

import logging
import threading
from unittest import mock, skipUnless

from django.core import mail
from django.test import TransactionTestCase, override_settings, tag
from django.utils.log import AdminEmailHandler

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.alerts import ADMIN, MAILERS
from tests.support.rows import HOUR, expire, seen_expired
from tests.support.work import DEADLINE, Background, eventually, fresh, work, worker

if SUPPORTED:
    from tests import task_samples as samples

logger = logging.getLogger("django_nobroker")


def fail(job):
    raise ValueError("out of paper")


@tag("any-database")
@override_settings(ADMINS=[ADMIN], MAILERS=MAILERS)
class AdminMailTests(TransactionTestCase):
    def mails_after_a_death(self):
        Queue().enqueue(1, max_attempts=1)
        self.assertEqual(work(fail).dead, 1)
        return mail.outbox

    def test_dead_payload_job_sends_one_mail(self):
        [message] = self.mails_after_a_death()
        self.assertIn(f"{Job.objects.get()} is dead", message.subject)
        self.assertIn("out of paper", message.body)

    @skipUnless(SUPPORTED, "django.tasks came with Django 6.0")
    def test_dead_task_sends_one_mail(self):
        samples.fail.enqueue("no")
        Job.objects.update(max_attempts=1)
        work()
        self.assertEqual(len(mail.outbox), 1)

    def test_job_killed_by_a_lost_lease_sends_a_mail(self):
        Queue().enqueue(1, max_attempts=1)
        job = Queue().lease_one()
        expire(job)
        seen_expired(job, seconds=HOUR)
        with Background(worker(fail, burst=False)):
            [message] = eventually(lambda: mail.outbox)
        self.assertIn("lease expired", message.body)

    def test_retry_sends_no_mail(self):
        Queue().enqueue(1)
        self.assertEqual((work(fail, max_jobs=1).failed, mail.outbox), (1, []))

    @override_settings(DEBUG=True)
    def test_no_mail_is_sent_with_debug(self):
        self.assertEqual(self.mails_after_a_death(), [])

    def test_no_mail_is_sent_if_our_log_does_not_propagate(self):
        with mock.patch.object(logger, "propagate", False):
            self.assertEqual(self.mails_after_a_death(), [])

    def test_log_filter_can_suppress_the_mail(self):
        with mock.patch.object(logger, "filters", [lambda record: not record.exc_info]):
            self.assertEqual(self.mails_after_a_death(), [])

    def test_no_second_mail_if_our_logger_has_a_mail_handler(self):
        with mock.patch.object(logger, "handlers", [AdminEmailHandler()]):
            self.assertEqual(len(self.mails_after_a_death()), 1)

    def test_hung_mail_server_delays_no_job(self):
        free = threading.Event()
        hanging = mock.patch.object(
            AdminEmailHandler, "emit", side_effect=lambda record: free.wait(2 * DEADLINE)
        )
        Queue().enqueue(1, max_attempts=1)
        with hanging as emit, Background(worker(fail, burst=False)):
            eventually(lambda: emit.called)
            second = Queue().enqueue(2, max_attempts=1)
            eventually(lambda: fresh(second).state == "dead")
            free.set()
        self.assertEqual(emit.call_count, 2)

    def test_a_mail_handler_on_the_root_logger_delays_no_job(self):
        handler = AdminEmailHandler()
        handler.setLevel(logging.ERROR)
        with mock.patch.object(logging.root, "handlers", [handler]):
            self.test_hung_mail_server_delays_no_job()
