"""Runs a handler that reports its progress, and shows what other sessions see of it."""

from unittest import skipIf, skipUnless

from django.db import connection
from django.test import TransactionTestCase, override_settings

from django_nobroker import Queue
from django_nobroker.models import Job
from tests.support.elsewhere import elsewhere
from tests.support.work import Quiet, fresh, work

on_servers = skipIf(connection.vendor == "sqlite", "SQLite has only one writer")
sets_own_isolation = skipUnless(
    connection.vendor == "postgresql", "others set the level before the transaction"
)
SHORT_LOCK_WAIT = {
    "postgresql": "SET lock_timeout = 10",
    "mysql": "SET SESSION innodb_lock_wait_timeout = 1",
    "sqlite": "PRAGMA busy_timeout = 10",
}
REPEATABLE_READ = {
    "postgresql": "SET default_transaction_isolation = 'repeatable read'",
    "mysql": "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ",
}


def visible(job):
    """Return the progress that another session sees."""
    return elsewhere(Job.objects.values_list("progress", "progress_note").get, pk=job.pk)


@override_settings(NOBROKER={"MAX_ATTEMPTS": 1})
class ProgressCase(Quiet, TransactionTestCase):
    def finish(self, handler, state="done"):
        """Run one job, and return it as it has ended."""
        job = Queue().enqueue(1)
        work(handler)
        job = fresh(job)
        self.assertEqual(job.state, state, job.last_error)
        return job
