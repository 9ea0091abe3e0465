"""With Django's pool, a Celery task keeps the session that a middleware has set up."""

import logging
from unittest import mock, skipUnless

from django.db import OperationalError, connection, connections
from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.celery.connections import checked_at_first_use, retrying
from tests.support.sessions import end_own_session
from tests.support.statements import ask, execute
from tests.support.work import Quiet, fresh, work

HAS_POOL = connection.vendor == "postgresql" and connection.Database.__name__ == "psycopg"


def tenant():
    return ask("SELECT current_setting('app.tenant', true)")


@skipUnless(HAS_POOL, "needs Django's pool")
@tag("locks")
class PoolTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(logging.getLogger("psycopg.pool"), "disabled", True))
        options = connection.settings_dict["OPTIONS"] | {"pool": {"min_size": 1, "max_size": 4}}
        pooled = connection.settings_dict | {"OPTIONS": options}
        self.enterContext(mock.patch.dict(connections.settings, default=pooled))
        self.addCleanup(connections.create_connection("default").close_pool)

    def run_task(self, task, *, is_session_lost=False):
        """Return what a task returns between the SET and the RESET of a middleware."""

        def handler(job):
            execute("SET app.tenant = 'acme'")
            if is_session_lost:
                end_own_session(connection)
            with checked_at_first_use():
                results.append(task())
            execute("RESET app.tenant")

        results = []
        job = Queue().enqueue(None, max_attempts=1)
        work(handler)
        self.assertEqual(fresh(job).state, "done", fresh(job).last_error)
        return results[0]

    def test_task_keeps_its_tenant(self):
        self.assertEqual(self.run_task(tenant), "acme")

    def check_refused(self):
        with self.assertRaisesMessage(OperationalError, "lost its session"):
            tenant()

    def test_first_query_does_not_run_without_the_tenant_of_a_lost_session(self):
        self.run_task(self.check_refused, is_session_lost=True)

    def test_publishing_reconnects_but_the_task_does_not_go_on_without_its_tenant(self):
        def task():
            tenant()
            end_own_session(connection)
            sent = retrying(lambda: ask("SELECT 1"))
            self.check_refused()
            return sent

        self.assertEqual(self.run_task(task), 1)

    def test_lost_session_is_replaced_after_a_task_without_queries(self):
        self.assertEqual(self.run_task(lambda: "sent", is_session_lost=True), "sent")
