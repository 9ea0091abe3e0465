"""Which connections another thread may close once their own thread is idle."""

from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from weakref import WeakKeyDictionary

from django.contrib.auth.models import Group
from django.test import TransactionTestCase, tag

from django_nobroker.worker.connections.jobs import idle_closer, managed_thread
from tests.support import DEADLINE
from tests.support.aliases import added_database
from tests.support.roles import forget_shortages


@tag("locks")
class IdleCloserTests(TransactionTestCase):
    def setUp(self):
        self.now, self.threads = 0.0, []
        self.enterContext(forget_shortages())
        self.enterContext(added_database(type(self)))
        self.enterContext(mock.patch.object(idle_closer, "monotonic", lambda: self.now))
        self.enterContext(mock.patch.object(idle_closer, "_closers", WeakKeyDictionary()))

    def run_job(self, *aliases, runs_jobs=True):
        """Connect on a new thread; return a function that makes that thread busy again."""

        def job():
            with (thread := managed_thread.ThreadConnections(runs_jobs=runs_jobs)):
                for alias in aliases:
                    Group.objects.using(alias).count()
            return thread

        self.now += 1
        pool = self.enterContext(ThreadPoolExecutor(1))
        self.threads.append(thread := pool.submit(job).result(DEADLINE))
        self.addCleanup(pool.submit, thread.close)
        return lambda: pool.submit(thread.idle_closer.mark_busy).result(DEADLINE)

    def open_after(self, seconds):
        self.now += seconds
        for thread in self.threads:
            thread.idle_closer.close_surplus()
        return [[one.alias for one in thread.opened()] for thread in self.threads]

    def test_last_connection_to_each_database_stays_open(self):
        self.run_job("default", "other")
        self.run_job("default")
        self.run_job()
        self.assertEqual(self.open_after(1), [["default", "other"], ["default"], []])
        self.assertEqual(self.open_after(idle_closer.CLOSE_AFTER), [["other"], ["default"], []])

    def test_thread_that_runs_no_jobs_keeps_none(self):
        self.run_job("default")
        self.run_job("default", runs_jobs=False)
        self.assertEqual(self.open_after(idle_closer.CLOSE_AFTER), [["default"], []])

    def test_busy_thread_is_neither_closed_nor_relied_on(self):
        self.run_job("default")
        begin_job = self.run_job("default")
        begin_job()
        self.assertEqual(self.open_after(idle_closer.CLOSE_AFTER), [["default"], ["default"]])

    def test_connection_stays_open_if_a_job_begins_after_it_was_chosen(self):
        begin_job = self.run_job("default", runs_jobs=False)
        closer = self.threads[0].idle_closer
        self.now += idle_closer.CLOSE_AFTER
        [chosen] = closer.surplus()
        with mock.patch.object(closer, "surplus", lambda: begin_job() or [chosen]):
            self.assertEqual(self.open_after(0), [["default"]])
