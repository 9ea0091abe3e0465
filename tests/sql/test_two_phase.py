"""Two-phase commit on PostgreSQL: nothing of ours keeps a transaction from being prepared."""

from unittest import skipUnless

from django.db import connection, transaction
from django.test import TransactionTestCase

from django_nobroker import Queue
from tests.support.work import Quiet, states, work


def can_prepare():
    """Return whether the server lets transactions be prepared; by default it does not."""
    if connection.vendor != "postgresql":
        return False
    with connection.cursor() as cursor:
        cursor.execute("SHOW max_prepared_transactions")
        return int(cursor.fetchone()[0]) > 0


@skipUnless(connection.vendor == "postgresql", "Django prepares transactions on PostgreSQL alone")
class PreparedTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        if not can_prepare():
            self.skipTest("the server has max_prepared_transactions = 0")

    def execute(self, sql):
        with connection.cursor() as cursor:
            cursor.execute(sql)

    def prepare(self):
        """Enqueue, and prepare the transaction: refused if it had sent a notification."""
        with transaction.atomic():
            job = Queue().enqueue(1)
            self.execute("PREPARE TRANSACTION 'nobroker_test'")
        self.assertEqual(states(job), [None])
        return job

    def test_job_runs_after_commit_prepared(self):
        for notify in (True, False):
            with self.subTest(NOTIFY=notify), self.settings(NOBROKER={"NOTIFY": notify}):
                job = self.prepare()
                self.execute("COMMIT PREPARED 'nobroker_test'")
                # Found by polling: the notification was sent before the job was visible.
                work(lambda job: None)
                self.assertEqual(states(job), ["done"])

    def test_job_never_runs_after_rollback_prepared(self):
        job = self.prepare()
        self.execute("ROLLBACK PREPARED 'nobroker_test'")
        self.assertEqual(work(lambda job: None).leased, 0)
        self.assertEqual(states(job), [None])
