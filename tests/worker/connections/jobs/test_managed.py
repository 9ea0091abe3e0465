"""A handler's connection is clean for the next job, whatever the one before did to it."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock, skipIf

from django.contrib.auth.models import Group
from django.db import connection, connections, transaction
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Queue, policy
from django_nobroker.transitions import notifications
from django_nobroker.worker.connections import idle
from tests.support.dialects import IS_PLAIN
from tests.support.sessions import MESSES, close_under_the_wrapper, opened
from tests.support.statements import ask
from tests.support.work import Quiet, eventually, fresh, work

TAGS = ["driver", "locks"]


SETTINGS = {
    "postgresql": ("SET lock_timeout = 1234", "SHOW lock_timeout"),
    "mysql": ("SET SESSION innodb_lock_wait_timeout = 1234", "SELECT @@innodb_lock_wait_timeout"),
    "sqlite": ("PRAGMA cache_size = 1234", "PRAGMA cache_size"),
}


class MessTests(Quiet, TransactionTestCase):
    """The mess is made by one job; the next one runs on the same thread."""

    def look(self, job):
        self.seen.append(threading.get_ident())
        self.assertTrue(connection.get_autocommit())
        self.assertFalse(connection.in_atomic_block)
        Group.objects.create(name=f"normal {job.pk}")

    def after(self, mess):
        """Run the mess and a normal job after it; return the two jobs as they then are."""
        self.seen = []

        def handler(job):
            if job.payload == "mess":
                self.seen.append(threading.get_ident())
                mess()
            else:
                self.look(job)

        jobs = Queue(max_attempts=1).enqueue_many(["mess", "normal"])
        work(handler)
        self.assertEqual(len(set(self.seen)), 1)
        return [fresh(job) for job in jobs]

    @tag("exhaustive", "locks")
    def test_leftovers_are_rolled_back_and_the_next_job_is_clean(self):
        for mess in MESSES:
            if mess is close_under_the_wrapper and IS_PLAIN:
                continue  # the plain ORM path asks no driver
            with self.subTest(mess.__name__):
                first, second = self.after(mess)
                self.assertIn(first.state, ("done", "dead"))
                self.assertEqual((second.state, second.last_error), ("done", None))
                self.assertFalse(Group.objects.filter(name="left over").exists())
                self.assertTrue(Group.objects.filter(name=f"normal {second.pk}").exists())

    def test_session_settings_are_reset_after_each_job(self):
        change, question = SETTINGS[connection.vendor]
        before = ask(question)
        found = []

        def handler(job):
            if job.payload == 1:
                with connection.cursor() as cursor:
                    cursor.execute(change)
            found.append(str(ask(question)))

        Queue().enqueue_many([1, 2])
        work(handler)
        self.assertTrue(found[0].startswith("1234"))
        self.assertEqual(found[1], str(before))

    def test_role_and_search_path_are_reset_after_each_job(self):
        if connection.vendor != "postgresql":
            self.skipTest("PostgreSQL's own")
        found = []

        def handler(job):
            if job.payload == 1:
                with connection.cursor() as cursor:
                    cursor.execute("SET search_path TO pg_catalog")
                    cursor.execute("SET ROLE pg_monitor")
            found.append((ask("SHOW search_path"), ask("SELECT current_user")))

        Queue().enqueue_many([1, 2])
        work(handler)
        self.assertEqual(found[1], (ask("SHOW search_path"), ask("SELECT current_user")))

    @tag("lengthy")
    def test_the_connection_is_kept_when_nothing_is_wrong(self):
        with opened() as found:
            Queue().enqueue_many(range(50))
            work(self.look_on)
        # One for this test, one for the handlers, one for each part of the worker.
        self.assertLessEqual(len(found), 6)

    @tag("lengthy")
    @skipIf(IS_PLAIN, "the plain ORM path asks no driver")
    def test_the_connection_is_kept_after_an_enqueue(self):
        def handler(job):
            notifications._sent_at.clear()
            Queue("next").enqueue(job.payload)

        with opened() as found:
            Queue().enqueue_many(range(50))
            work(handler)
        self.assertLessEqual(len(found), 6)

    @tag("exhaustive", "locks")
    @skipIf(IS_PLAIN, "the plain ORM path asks no driver")
    def test_the_connection_is_kept_after_a_transaction(self):
        @policy(atomic=True)
        def in_one_with_its_end(job):
            self.look_on(job)

        for handler in (transaction.atomic(self.look_on), in_one_with_its_end):
            with self.subTest(handler.__name__), opened() as found:
                Queue().enqueue_many(range(50))
                work(handler)
                self.assertLessEqual(len(found), 6)

    def test_connection_is_replaced_after_an_outage(self):
        found = []

        def handler(job):
            found.append(connections["default"])
            self.look_on(job)
            if job.payload == 1:
                idle.note_break()

        Queue().enqueue_many([1, 2, 3])
        work(handler)
        first, second, third = found
        self.assertIsNot(second, first)
        self.assertIs(third, second)

    def look_on(self, job):
        Group.objects.create(name=job.pk)

    def test_database_alias_without_a_driver_is_ignored(self):
        missing = {"ENGINE": "django_nobroker.no_such_driver", "NAME": "elsewhere"}
        Queue().enqueue(1)
        with mock.patch.dict(connections.settings, {"legacy": missing}):
            self.assertEqual(work(self.look_on).succeeded, 1)

    @tag("exhaustive", "locks")
    @override_settings(DEBUG=True)
    def test_query_log_does_not_grow(self):
        lengths = []

        def handler(job):
            lengths.append(len(connection.queries_log))
            Group.objects.count()

        with opened() as found:
            Queue().enqueue_many(range(300))
            work(handler, concurrency=2)
        self.assertEqual(set(lengths), {0})
        for one in found:
            # At most what one group of outcomes takes, on the path that goes row by row.
            self.assertLess(len(one.queries_log), 1000)


@tag("exhaustive", "locks")
class ExecutorTests(Quiet, TransactionTestCase):
    """The threads of to_thread() close their connections, without the garbage collector."""

    def setUp(self):
        super().setUp()
        self.used, self.drivers, self.threads = [], set(), set()

    def query(self):
        Group.objects.count()
        self.used.append(connections["default"])
        self.drivers.add(connection.connection)
        self.threads.add(threading.current_thread())

    def all_are_closed(self):
        return all(one.connection is None for one in self.used)

    def test_connections_of_an_atomic_job_are_closed_when_it_ends(self):
        found_closed = []

        @policy(atomic=True)
        async def handler(job):
            found_closed.append(self.all_are_closed())
            await asyncio.to_thread(self.query)

        Queue().enqueue_many(range(3))
        self.assertEqual(work(handler).succeeded, 3)
        self.assertEqual(found_closed, [True] * 3)

    def test_connections_are_reused_until_the_worker_stops(self):
        async def handler(job):
            await asyncio.to_thread(self.query)

        Queue().enqueue_many(range(20))
        self.assertEqual(work(handler).succeeded, 20)
        self.assertEqual(len(self.drivers), len(self.threads))
        eventually(self.all_are_closed)

    def test_threads_end_if_a_job_replaces_the_executor(self):
        @policy(atomic=True)
        async def handler(job):
            self.threads.add(await asyncio.to_thread(threading.current_thread))
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor())

        Queue().enqueue(1)
        self.assertEqual(work(handler).succeeded, 1)
        gc.collect()
        (thread,) = self.threads
        eventually(lambda: not thread.is_alive())
