"""A job behaves the same whatever ran before it."""

import asyncio
import gc
import multiprocessing
import sys
import warnings
from unittest import mock, skipIf, skipUnless

from django.contrib.auth.models import Group
from django.db import connection
from django.db.backends.signals import connection_created
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, policy
from django_nobroker.worker.runtime.scope import Scope
from tests.cases.test_tenants import execute
from tests.sql import test_poolers
from tests.work import DEADLINE, Quiet, fresh, work
from tests.worker.runtime.test_sessions import PLAIN, ask, never_left

SESSION_ID = {"postgresql": "SELECT pg_backend_pid()", "mysql": "SELECT CONNECTION_ID()"}
postgresql = skipIf(connection.vendor != "postgresql" or PLAIN, "needs PostgreSQL")


def session_id():
    return ask(SESSION_ID[connection.vendor])


class NextJobCase(Quiet, TransactionTestCase):
    def in_turn(self, *functions, **options):
        """Run each function as a job of one worker; return their results."""
        results = []
        jobs = Queue(max_attempts=1).enqueue_many(range(len(functions)))
        work(policy(**options)(lambda job: results.append(functions[job.payload]())))
        self.assertEqual({fresh(job).last_error for job in jobs}, {None})
        return results


@tag("any-database")
class EventLoopTests(NextJobCase):
    def test_loop_left_running(self):
        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        for atomic in (False, True):
            self.in_turn(
                lambda: asyncio._set_running_loop(loop), Group.objects.count, atomic=atomic
            )

    def test_loop_left_closed(self):
        loop = asyncio.new_event_loop()
        loop.close()
        self.in_turn(
            lambda: asyncio.set_event_loop(loop),
            lambda: self.assertRaises(RuntimeError, asyncio.get_event_loop),
        )

    def test_transaction_left_open_on_an_executor_thread(self):
        async def handler(job):
            await asyncio.to_thread(never_left)

        Queue(max_attempts=1).enqueue_many([1, 2])
        self.assertEqual(work(handler).succeeded, 2)

    def test_async_job_under_gevent_fails_alone(self):
        async def handler(job):
            pass

        job = Queue().enqueue(1)
        sys.modules["gevent.monkey"] = mock.Mock()
        self.addCleanup(sys.modules.pop, "gevent.monkey")
        self.assertEqual(work(handler).dead, 1)
        self.assertIn("gevent has patched", fresh(job).last_error)


@skipUnless(connection.vendor in SESSION_ID, "needs a server")
class ConnectionTests(NextJobCase):
    @skipIf(sys.platform == "win32", "needs fork()")
    def test_fork_opens_its_own_connection(self):
        def fork():
            with multiprocessing.get_context("fork").Pool(1, gc.collect) as pool:
                return pool.apply_async(session_id).get(DEADLINE)

        with (
            warnings.catch_warnings(action="ignore", category=DeprecationWarning),
            # The processes of a parallel test run are daemons, which may not have children.
            mock.patch.dict(multiprocessing.current_process()._config, daemon=False),
        ):
            before, forked, after = self.in_turn(session_id, fork, session_id)
        self.assertNotEqual(forked, before)
        self.assertEqual(after, before)

    @postgresql
    def test_search_path_is_reset_on_the_same_session(self):
        def set_up(**kwargs):
            execute("SET search_path = public, pg_temp")

        def enter_tenant():
            connection.tenant = "acme"
            execute("SET search_path = 'acme', 'public'")

        def look():
            return session_id(), ask("SHOW search_path"), hasattr(connection, "tenant")

        self.addCleanup(lambda: connection.close())
        for has_receiver in (False, True):
            if has_receiver:
                connection_created.connect(set_up)
                self.addCleanup(connection_created.disconnect, set_up)
            before, _, after = self.in_turn(look, enter_tenant, look)
            self.assertEqual(after, before)


@skipUnless(test_poolers.HAS_POOL, "needs psycopg 3 with its pool")
class PooledConnectionTests(ConnectionTests):
    def setUp(self):
        super().setUp()
        test_poolers.PoolTests.pool(self, min_size=1, max_size=1)

    def test_changed_session_is_not_lent_again(self):
        def change():
            execute("SET lock_timeout = 1234")
            connection.close()

        self.assertEqual(self.in_turn(change, lambda: ask("SHOW lock_timeout"))[1], "0")

    def test_time_limit_never_reaches_a_session_in_the_pool(self):
        def handler():
            scope = Scope()
            with scope.thread():
                session_id()
                connection.close()
                self.assertEqual(scope.interrupt(), [])
                session_id()
                [session] = scope.interrupt()
                connection.close()
                self.assertTrue(session.driver.closed)

        self.in_turn(handler)
