"""Jobs may query on threads that the worker doesn't manage, as under asyncio.run()."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from unittest import mock, skipIf

from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, connections
from django.test import TransactionTestCase

from django_nobroker import Queue
from django_nobroker.worker.runtime import unmanaged
from tests.concurrency.stage import cut_other_sessions, other_sessions
from tests.support.work import Background, Quiet, eventually, states, work, worker

TAGS = ["locks", "runtime"]


def count(job):
    asyncio.run(Group.objects.acount())


def exists(job):
    asyncio.run(Group.objects.aexists())


def close_shared_thread():
    asyncio.run(sync_to_async(connections.close_all)())


class UnmanagedThreadTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(unmanaged, "_warned_handlers", set()))
        close_shared_thread()
        self.addCleanup(close_shared_thread)
        self.pool = self.enterContext(ThreadPoolExecutor(1))
        self.addCleanup(self.pool.submit, connections.close_all)

    def in_pool(self, job):
        self.pool.submit(Group.objects.count).result()

    def run_jobs(self, handler):
        Queue().enqueue_many([1, 2], max_attempts=1)
        self.assertEqual(work(handler).succeeded, 2)

    @skipIf(connection.vendor == "sqlite", "needs a server")
    def test_dead_connection_fails_no_job(self):
        for handler in (count, self.in_pool):
            with self.subTest(handler.__name__):
                self.run_jobs(handler)
                cut_other_sessions()
                eventually(lambda: not other_sessions())
                self.run_jobs(handler)

    def test_each_handler_is_warned_of_once(self):
        for handler in (count, exists):
            with self.assertLogs("django_nobroker", "WARNING") as logs:
                self.run_jobs(handler)
            [warning] = logs.output
            self.assertRegex(warning, rf"queue default.*{handler.__name__} .*async_to_sync\(\)")

    def test_other_code_gets_no_warning(self):
        async def coroutine(job):
            await Group.objects.acount()

        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.run_jobs(lambda job: asyncio.run(asyncio.sleep(0)))
            self.run_jobs(lambda job: async_to_sync(coroutine)(job))
            self.run_jobs(coroutine)
            self.run_jobs(self.in_pool)

    def test_site_beside_a_worker_gets_no_warning(self):
        job, answers = Queue().enqueue(1), []
        busy = worker(lambda job: eventually(lambda: answers))
        with self.assertNoLogs("django_nobroker", "WARNING"), Background(busy):
            eventually(lambda: states(job) == ["leased"])
            answers.append(asyncio.run(Group.objects.acount()))
