"""Each job's queries under asyncio.run() have a session of their own, which ends with the job."""

import asyncio
import threading
from contextlib import closing
from unittest import mock, skipUnless

from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, connections
from django.test import TransactionTestCase, tag

from django_nobroker import Queue, policy
from django_nobroker.worker.connections.shortage import shortage_of
from django_nobroker.worker.execution import sync_thread
from tests.sql import test_poolers
from tests.support.elsewhere import elsewhere
from tests.support.shortage import HOUR, ShortageTestCase
from tests.support.work import DEADLINE, Background, Quiet, eventually, states, work, worker
from tests.worker.limits import claim_of

TAGS = ["locks", "runtime"]


def count(job):
    asyncio.run(Group.objects.acount())


def exists(job):
    asyncio.run(Group.objects.aexists())


@sync_to_async
def get_driver():
    Group.objects.count()
    return connection.connection


class SyncThreadTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(sync_thread, "_warned_handlers", set()))
        self.enterContext(mock.patch.object(sync_thread, "CLOSE_WAIT", DEADLINE))
        self.drivers = []

    def run_jobs(self, handler):
        Queue().enqueue_many([1, 2], max_attempts=1)
        self.assertEqual(work(handler).succeeded, 2)

    def note_driver(self, job):
        self.drivers.append(asyncio.run(get_driver()))
        self.assertIs(asyncio.run(get_driver()), self.drivers[-1])

    def assert_each_had_its_own_session(self):
        self.assertIsNot(*self.drivers)
        for driver in self.drivers:
            with self.assertRaises(connection.Database.Error):
                driver.cursor().execute("SELECT 1")

    def test_session_lasts_for_one_job(self):
        self.run_jobs(self.note_driver)
        self.assert_each_had_its_own_session()

    def test_thread_of_an_async_job_has_its_own_session_too(self):
        async def handler(job):
            await asyncio.to_thread(self.note_driver, job)

        self.run_jobs(handler)
        self.assert_each_had_its_own_session()

    @skipUnless(test_poolers.HAS_POOL, "needs psycopg 3 with its pool")
    def test_session_does_not_return_to_djangos_pool(self):
        test_poolers.PoolTests.pool(self, min_size=2, max_size=2)
        self.run_jobs(self.note_driver)
        self.assert_each_had_its_own_session()

    def test_own_thread_sensitive_contexts_do_not_share_a_thread(self):
        async def thread_of_context():
            async with ThreadSensitiveContext():
                return await sync_to_async(threading.current_thread)()

        async def two_contexts():
            return await asyncio.gather(thread_of_context(), thread_of_context())

        self.run_jobs(lambda job: self.assertIsNot(*asyncio.run(two_contexts())))

    def test_nested_loop_is_refused_instead_of_hanging(self):
        def handler(job):
            with self.assertRaisesMessage(RuntimeError, "would deadlock"):
                asyncio.run(sync_to_async(count)(job))

        self.run_jobs(handler)

    def test_task_that_outlives_its_job_can_query_and_leaves_no_session(self):
        async def follow_up(has_begun, jobs_have_ended):
            has_begun.set()
            await jobs_have_ended.wait()
            self.drivers.append(await get_driver())

        self.run_in_background(follow_up)
        self.assert_each_had_its_own_session()

    def test_tasks_that_outlive_their_jobs_share_a_thread_but_no_connection(self):
        @sync_to_async
        def look():
            return threading.current_thread(), connections["default"]

        async def follow_up(has_begun, jobs_have_ended):
            has_begun.set()
            await jobs_have_ended.wait()
            seen.append({await look(), await look()})

        seen = []
        self.run_in_background(follow_up)
        [(first_thread, first_connection)], [(second_thread, second_connection)] = seen
        self.assertIs(first_thread, second_thread)
        self.assertIsNot(first_connection, second_connection)

    @tag("lengthy")
    def test_loop_may_begin_after_its_job(self):
        async def export(has_begun, jobs_have_ended):
            has_begun.set()
            await jobs_have_ended.wait()
            names.extend([group.name async for group in Group.objects.aiterator(chunk_size=1)])

        names = []
        Group.objects.bulk_create(Group(name=name) for name in "abc")
        self.run_in_background(export)
        self.assertCountEqual(names, "abcabc")

    def test_task_that_outlives_its_job_finishes_its_loop(self):
        async def export(has_begun, jobs_have_ended):
            async for group in Group.objects.aiterator(chunk_size=1):
                has_begun.set()
                await jobs_have_ended.wait()
                names.append(group.name)

        names = []
        Group.objects.bulk_create(Group(name=name) for name in "abc")
        self.run_in_background(export)
        self.assertCountEqual(names, "abcabc")

    def run_in_background(self, function):
        """Run jobs that each start a task on a loop of the project's, and wait for those tasks."""

        def handler(job):
            has_begun = threading.Event()
            tasks.append(
                asyncio.run_coroutine_threadsafe(function(has_begun, jobs_have_ended), loop)
            )
            self.assertTrue(has_begun.wait(DEADLINE))

        tasks, jobs_have_ended = [], asyncio.Event()
        with closing(asyncio.new_event_loop()) as loop:
            thread = threading.Thread(target=loop.run_forever)
            thread.start()
            try:
                self.run_jobs(handler)
                loop.call_soon_threadsafe(jobs_have_ended.set)
                for task in tasks:
                    task.result(DEADLINE)
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()

    @tag("lengthy")
    def test_each_handler_is_warned_of_once(self):
        for handler in (count, exists):
            with self.assertLogs("django_nobroker", "WARNING") as logs:
                self.run_jobs(handler)
            [warning] = logs.output
            self.assertRegex(warning, rf"queue default.*{handler.__name__} .*async_to_sync\(\)")

    @tag("exhaustive", "locks")
    def test_other_code_gets_no_warning(self):
        async def coroutine(job):
            await Group.objects.acount()

        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.run_jobs(lambda job: asyncio.run(asyncio.sleep(0)))
            self.run_jobs(lambda job: async_to_sync(coroutine)(job))
            self.run_jobs(coroutine)
            self.run_jobs(lambda job: elsewhere(Group.objects.count))

    def test_site_beside_a_worker_gets_no_warning(self):
        job, answers = Queue().enqueue(1), []
        busy = worker(lambda job: eventually(lambda: answers))
        with self.assertNoLogs("django_nobroker", "WARNING"), Background(busy):
            eventually(lambda: states(job) == ["leased"])
            answers.append(asyncio.run(Group.objects.acount()))
        asyncio.run(sync_to_async(connections.close_all)())


class ShortageTests(ShortageTestCase):
    def test_job_waits_for_its_connection_and_that_is_not_its_own_time(self):
        @policy(timeout=HOUR)
        def handler(job):
            claims.append(claim_of(job))
            asyncio.run(self.aquery(job))

        claims = []
        with self.waiting(handler) as (job, _):
            eventually(lambda: claims[0].own_time == claims[0].own_time)
            self.assertTrue(shortage_of("default").is_active)
            self.role.allow(2)
            self.assert_run_once(job)
