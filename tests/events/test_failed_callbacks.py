"""No retry runs an on_commit() callback again, so somebody must hear if one fails."""

import logging
from contextlib import suppress
from functools import partial
from unittest import mock

from django.core import mail
from django.db import transaction
from django.test import TransactionTestCase, override_settings, tag
from django.utils.log import AdminEmailHandler

from django_nobroker import Queue, policy
from django_nobroker.events import mail_limit
from tests.support.alerts import ADMIN, MAILERS, SECRET
from tests.support.work import states, work

logger = logging.getLogger("django_nobroker")


def refuse(reason="The provider is busy."):
    raise OSError(reason)


@policy(atomic=True)
def send_receipt(job):
    transaction.on_commit(refuse if job.payload == "busy" else lambda: 1 / 0)


def send_in_step(job):
    job.step("send", transaction.on_commit, partial(refuse, job.payload["password"]))


@tag("any-database")
@override_settings(ADMINS=[ADMIN], MAILERS=MAILERS)
class FailedCallbackTests(TransactionTestCase):
    def test_chunk_skips_its_later_callbacks_and_one_error_names_its_rows(self):
        sent = []

        def handler(job):
            with job.each(range(6), 3, name="users") as rows:
                for row in rows:
                    transaction.on_commit(refuse if row == 4 else partial(sent.append, row))

        job = Queue().enqueue(1)
        with self.assertLogs(logger, "ERROR") as log:
            work(handler, max_jobs=1)
        self.assertEqual((sent, states(job)), ([0, 1, 2, 3], ["ready"]))
        [line] = log.output
        self.assertIn("failed after the commit of rows 4 to 6 of 'users'", line)

    def test_admins_hear_once_of_a_step_and_see_no_secret(self):
        for attempts in (1, 2):
            mail.outbox.clear()
            Queue().enqueue({"password": SECRET}, max_attempts=attempts)
            work(send_in_step, max_jobs=1)
            [message] = mail.outbox
            self.assertNotIn(SECRET, message.subject + message.body)
        self.assertIn("failed after the commit of step 'send'", message.subject)

    def test_admins_hear_of_an_atomic_job_that_stays_done(self):
        job = Queue().enqueue("busy")
        work(send_receipt)
        [message] = mail.outbox
        self.assertIn("The provider is busy.", message.body)
        self.assertEqual(states(job), ["done"])

    def test_error_that_the_handler_has_caught_is_not_reported(self):
        def handler(job):
            with suppress(OSError):
                send_in_step(job)
            raise ValueError

        Queue().enqueue({"password": "none"})
        with self.assertNoLogs(logger, "ERROR"):
            self.assertEqual(work(handler, max_jobs=1).failed, 1)

    def mail_many(self):
        mail_limit._mailed_in.cache_clear()
        self.addCleanup(mail_limit._mailed_in.cache_clear)
        Queue().enqueue_many(["busy"] * 8 + ["other"])
        with (
            mock.patch.object(mail_limit, "is_development", return_value=False),
            mock.patch.object(mail_limit, "time", **{"time.return_value": 0}),
        ):
            work(send_receipt)
        return ["in this hour" in message.subject for message in mail.outbox]

    def test_each_class_of_error_is_mailed_five_times_and_the_fifth_says_so(self):
        self.assertCountEqual(self.mail_many(), [False] * 5 + [True])

    def test_limit_applies_to_a_mail_handler_of_the_project(self):
        handler = AdminEmailHandler()
        handler.setLevel(logging.ERROR)
        with mock.patch.object(logger, "handlers", [handler]):
            self.assertCountEqual(self.mail_many(), [False] * 5 + [True])
