"""A worker process mails five errors an hour for each task and class of error."""

import logging
from unittest import mock, skipUnless

from django.core import mail
from django.db import transaction
from django.test import TransactionTestCase, override_settings, tag
from django.utils.log import AdminEmailHandler

from django_nobroker import Job, Queue, policy
from django_nobroker.events import mail_limit
from django_nobroker.signals import job_dead
from django_nobroker.tasks import SUPPORTED
from tests.support.alerts import ADMIN, MAILERS
from tests.support.work import work

if SUPPORTED:
    from tests import task_samples as samples

logger = logging.getLogger("django_nobroker")
FIVE = [False] * 4 + [True]


def fail(job):
    raise (KeyError if job.payload == "bug" else OSError)(job.payload)


@policy(atomic=True)
def fail_after_commit(job):
    transaction.on_commit(lambda: fail(job))


def mail_handler():
    handler = AdminEmailHandler()
    handler.setLevel(logging.ERROR)
    return handler


@tag("any-database")
@override_settings(ADMINS=[ADMIN], MAILERS=MAILERS)
class MailLimitTests(TransactionTestCase):
    def setUp(self):
        self.is_test = self.enterContext(mock.patch.object(mail_limit, "is_development"))
        self.is_test.return_value = False
        self.clock = self.enterContext(mock.patch.object(mail_limit, "monotonic", return_value=0))
        self.addCleanup(mail_limit._recent.clear)

    def mails_after(self, payloads, handler=fail):
        """Return for each mail whether it says that it is the last."""
        mail.outbox.clear()
        Queue().enqueue_many(payloads, max_attempts=1)
        work(handler)
        return ["no more such errors" in message.subject for message in mail.outbox]

    @tag("lengthy")
    def test_fifth_mail_says_so_and_another_class_of_error_is_still_mailed(self):
        self.assertEqual(self.mails_after(["down"] * 8), FIVE)
        self.assertEqual(self.mails_after(["down", "bug"]), [False])
        self.assertIn("KeyError", mail.outbox[0].body)

    @tag("lengthy")
    def test_mails_resume_after_an_hour(self):
        self.mails_after(["down"] * 5)
        self.clock.return_value = 3599
        self.assertEqual(self.mails_after(["down"]), [])
        self.clock.return_value = 3600
        self.assertEqual(self.mails_after(["down"] * 6), FIVE)

    @tag("lengthy")
    def test_hour_counts_from_its_first_mail(self):
        mails = []
        for minute in (*range(6), *range(60, 66)):
            self.clock.return_value = 60 * minute
            mails += self.mails_after(["down"])
        self.assertEqual(mails, FIVE * 2)

    @tag("lengthy")
    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_dead_tasks_count_apart_from_other_jobs(self):
        self.mails_after(["down"] * 5)
        samples.fail.enqueue_many([(["no"], {})] * 7)
        Job.objects.update(max_attempts=1)
        self.assertEqual(self.mails_after([], None), FIVE)

    @tag("lengthy")
    def test_failed_callbacks_count_too(self):
        self.assertEqual(self.mails_after(["down"] * 7, fail_after_commit), FIVE)

    @tag("lengthy")
    def test_each_mail_handler_of_the_project_sends_five(self):
        with mock.patch.object(logger, "handlers", [mail_handler(), mail_handler()]):
            self.assertCountEqual(self.mails_after(["down"] * 7), FIVE * 2)

    def test_records_that_the_project_filters_out_do_not_count(self):
        handler = mail_handler()
        handler.addFilter(lambda record: record.exc_info[1].args != ("declined",))
        with mock.patch.object(logger, "handlers", [handler]):
            self.assertEqual(self.mails_after(["declined"] * 5 + ["down"]), [False])

    @tag("lengthy")
    def test_signals_and_errors_that_a_receiver_logs_are_not_limited(self):
        def receiver(**kwargs):
            logging.getLogger("django.pager").error("A job has died.")

        job_dead.connect(receiver)
        self.addCleanup(job_dead.disconnect, receiver)
        self.assertEqual(len(self.mails_after(["down"] * 7)), 7 + 5)

    @tag("lengthy")
    def test_tests_get_every_mail(self):
        self.is_test.return_value = True
        self.assertEqual(self.mails_after(["down"] * 7), [False] * 7)
