"""The wait for a connection that a gateway has forgotten is not the job's time."""

from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.db import connection, connections
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, policy, sql
from django_nobroker.db.clock import monotonic
from django_nobroker.worker.connections import idle, query_timeout, thread_state
from django_nobroker.worker.connections.jobs import managed, managed_thread
from django_nobroker.worker.execution import runner
from django_nobroker.worker.jobs import claimed, scope
from tests.support.rows import HOUR
from tests.support.work import Quiet, run, states, work, worker

TAGS = ["locks"]


class DeadConnectionTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.skipped, self.overdue = 0, []
        for module in (claimed, runner, scope, thread_state):
            clock = mock.patch.object(module, "monotonic", lambda: monotonic() + self.skipped)
            self.enterContext(clock)

    def note_if_overdue(self):
        [job] = self.worker._latest_run.context.claimed_jobs.all()
        self.overdue.append(job.is_overdue)

    def wait_an_hour(self):
        self.skipped += HOUR

    def run_job(self):
        """Run a job that queries, and then exceeds its time limit."""

        @policy(timeout=HOUR / 2)
        def handler(job):
            Group.objects.count()
            self.note_if_overdue()
            self.wait_an_hour()
            self.note_if_overdue()

        job = Queue().enqueue(1)
        self.worker = worker(handler)
        with mock.patch.object(claimed.ClaimedJob, "abort", return_value=False):
            run(self.worker)
        self.assertEqual(states(job), ["done"])

    @tag("exhaustive", "locks")
    def test_check_before_the_job_does_not_count(self):
        with mock.patch.object(managed_thread.ThreadConnections, "before_job", self.wait_an_hour):
            self.run_job()
        self.assertEqual(self.overdue, [False, True])

    @skipIf(connection.vendor == "mysql", "Django has no pool for MySQL")
    def test_checks_of_pooled_connections_do_not_count(self):
        def ping(connection):
            self.wait_an_hour()
            self.note_if_overdue()
            return False

        has_pool = mock.patch.object(sql, "pool_size", return_value=2)
        with has_pool, mock.patch.object(managed.ManagedConnection, "ping", ping):
            self.run_job()
        self.assertEqual(self.overdue, [False, False, False, True])

    @skipIf(connection.vendor == "sqlite", "SQLite has no network connection")
    def test_timeout_of_the_check_does_not_grow(self):
        timeouts = []

        def time_out():
            waits = query_timeout._watch.waits.copy()
            [wait] = [one for one in waits if one.connection is connections["default"]]
            timeouts.append(wait.seconds)
            wait.timeout.note_cut()
            return False

        def handler(job):
            Group.objects.count()
            connection.is_usable = time_out

        Queue().enqueue_many(range(3))
        with mock.patch.object(idle, "PING_AFTER", -1):
            work(handler)
        self.assertEqual(timeouts, [query_timeout.FIRST_TIMEOUT] * 2)
