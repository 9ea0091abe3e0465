"""No retry runs an on_commit() callback again, so somebody must hear if one fails."""

import logging
from contextlib import suppress
from functools import partial

from django.core import mail
from django.db import transaction
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Queue, policy
from tests.support.alerts import ADMIN, MAILERS, SECRET
from tests.support.work import states, work

logger = logging.getLogger("django_nobroker")


def refuse(reason="The provider is busy."):
    raise OSError(reason)


@policy(atomic=True)
def send_receipt(job):
    transaction.on_commit(refuse)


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

    @tag("lengthy")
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
