"""The base of the tests of `shared_connections`.

A worker ignores the option on SQLite. These tests turn it on there too, so that they run without a
server.
"""

import asyncio
import itertools
import threading
from contextlib import contextmanager
from unittest import mock, skipIf

from asgiref.sync import sync_to_async
from django.db import connection
from django.db.backends.sqlite3 import base as sqlite
from django.test import TransactionTestCase

from django_nobroker import Queue, sql
from django_nobroker.worker.connections.jobs import borrowing
from tests.support import DEADLINE
from tests.support.roles import forget_shortages
from tests.support.shortage import HOUR
from tests.support.statements import execute
from tests.support.tenants import read as ask
from tests.support.work import Background, Quiet, eventually, fresh, worker

IS_POSTGRESQL = connection.vendor == "postgresql"
HAS_POOL = IS_POSTGRESQL and connection.Database.__name__ == "psycopg"
if IS_POSTGRESQL:
    SESSION = "SELECT pg_backend_pid()"
    SESSIONS = "SELECT pid FROM pg_stat_activity"
    SET_TENANT = "SET app.tenant = 'acme'"
    TENANT = "SELECT current_setting('app.tenant', true)"
elif connection.vendor == "mysql":
    SESSION = "SELECT CONNECTION_ID()"
    SESSIONS = "SELECT id FROM information_schema.processlist"
    SET_TENANT = "SET @tenant = 'acme'"
    TENANT = "SELECT @tenant"
else:
    SESSION = "SELECT session_id()"
    SET_TENANT = "PRAGMA analysis_limit = 7"
    TENANT = "SELECT tenant()"

needs_server = skipIf(connection.vendor == "sqlite", "needs a server")

aask = sync_to_async(ask)


def is_open(session):
    return (session,) in execute(SESSIONS)


@contextmanager
def sharing_on_sqlite():
    """Share SQLite's connections, and give each the functions that a server would have."""
    numbers = itertools.count(1)
    connect = sqlite.DatabaseWrapper.get_new_connection

    def get_new_connection(wrapper, params):
        driver, number = connect(wrapper, params), next(numbers)

        def tenant():
            return "acme" if driver.execute("PRAGMA analysis_limit").fetchone()[0] else None

        driver.create_function("session_id", 0, lambda: number)
        driver.create_function("tenant", 0, tenant)
        return driver

    with (
        mock.patch.object(sql.SQLite, "shares_sessions", True),
        mock.patch.object(sqlite.DatabaseWrapper, "get_new_connection", get_new_connection),
    ):
        yield


class SharingTestCase(Quiet, TransactionTestCase):
    """Each job's payload names the method that runs it."""

    def setUp(self):
        super().setUp()
        if connection.vendor == "sqlite":
            self.enterContext(sharing_on_sqlite())
        self.enterContext(forget_shortages())
        self.enterContext(mock.patch.object(borrowing, "LONGEST_WAIT", HOUR))
        self.queue = Queue()
        self.seen = []
        # Jobs set the first, and then wait for the second.
        self.paused = threading.Event()
        self.resume = threading.Event()

    async def dispatch(self, job):
        await getattr(self, job.payload)(job)

    def dispatch_sync(self, job):
        getattr(self, job.payload)(job)

    @contextmanager
    def working(self, handler=None, *, size=1, concurrency=4):
        options = {"concurrency": concurrency, "shared_connections": size, "burst": False}
        with Background(worker(handler or self.dispatch, **options)) as self.up:
            try:
                yield
            finally:
                self.resume.set()
        self.assertIsNone(self.up.error)

    @property
    def pool(self):
        return self.up.worker._latest_run.context.session_pools.pool_of("default")

    def pause_sync(self):
        self.paused.set()
        self.assertTrue(self.resume.wait(DEADLINE))

    async def pause(self):
        self.paused.set()
        while not self.resume.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.005)

    def start(self, name):
        """Return a job that has reached its pause."""
        job = self.queue.enqueue(name)
        self.assertTrue(self.paused.wait(DEADLINE))
        return job

    def start_waiting(self, name="look", **options):
        """Return a job that waits for a connection."""
        before = len(self.pool._line)
        job = self.queue.enqueue(name, **options)
        eventually(lambda: len(self.pool._line) > before)
        return job

    def assert_succeed(self, *jobs):
        eventually(lambda: all(fresh(job).state == "done" or fresh(job).last_error for job in jobs))
        found = [(job.state, job.attempts, job.last_error or "") for job in map(fresh, jobs)]
        self.assertEqual(found, [("done", 1, "")] * len(jobs))

    async def look(self, job):
        self.seen.append(await aask(SESSION))

    def look_sync(self, job):
        self.seen.append(ask(SESSION))

    async def look_twice(self, job):
        await self.look(job)
        await self.pause()
        await self.look(job)

    async def set_tenant(self, job):
        await sync_to_async(execute)(SET_TENANT)
        await self.look_twice(job)
