"""A job doesn't wait for a shared connection while the holders may be waiting for it."""

import asyncio
import logging
import threading
from contextlib import contextmanager, nullcontext
from unittest import mock

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.test import tag

from django_nobroker import Job, task
from django_nobroker.exceptions import Terminated
from django_nobroker.worker.connections import idle, registry
from django_nobroker.worker.connections.jobs import borrowing
from django_nobroker.worker.connections.shared import sharing
from django_nobroker.worker.jobs.claimed import Phase
from tests.support.aliases import added_database
from tests.support.rows import HOUR
from tests.support.statements import ask, execute
from tests.support.work import eventually, fresh, states

from .sharing import SESSION, SET_TENANT, SharingTestCase

TAGS = ["locks", "driver"]


@task
def send_mail():
    pass


class QueryingHandler(logging.Handler):
    block = nullcontext

    def emit(self, record):
        with self.block():
            ask(SESSION)


class SyncJobsTestCase(SharingTestCase):
    def hold(self, job):
        self.look_sync(job)
        self.pause_sync()

    def working(self, **options):
        return super().working(self.dispatch_sync, **options)


class ExtraPlaceTests(SyncJobsTestCase):
    def setUp(self):
        super().setUp()
        self.handler = QueryingHandler()
        for module in (borrowing, sharing):
            self.enterContext(mock.patch.object(module, "EXCEED_AFTER", 0.01))
        # The watcher may be waiting for a log handler too.
        self.enterContext(mock.patch.object(sharing.SessionPools, "check"))

    def log(self, job):
        self.handler.handle(logging.makeLogRecord({}))
        self.seen.append(connection.connection)

    def check_log_leaves_its_place(self):
        with self.working():
            self.start("hold")
            self.assert_succeed(self.queue.enqueue("log"))
        self.assertIsNone(self.seen[1])

    def test_job_that_holds_another_database_does_not_wait(self):
        def use_both(job):
            connections["other"].ensure_connection()
            self.look_sync(job)

        self.use_both = use_both
        with added_database(type(self)), self.working():
            self.start("hold")
            self.assert_succeed(self.queue.enqueue("use_both"))

    @tag("lengthy")
    def test_thread_of_a_job_that_holds_a_connection_does_not_wait(self):
        async def handler(job):
            await sync_to_async(execute)(SET_TENANT)
            await asyncio.to_thread(self.look_sync, job)

        with SharingTestCase.working(self, handler):
            self.assert_succeed(self.queue.enqueue(0))

    def test_log_handler_does_not_wait_and_leaves_its_place(self):
        self.check_log_leaves_its_place()

    def test_log_handler_leaves_its_place_after_its_transaction(self):
        self.handler.block = transaction.atomic
        self.check_log_leaves_its_place()

    @tag("lengthy")
    def test_log_handler_leaves_a_session_that_a_receiver_has_changed(self):
        def set_up(**kwargs):
            if registry.is_managed_thread():
                execute(SET_TENANT)

        connection_created.connect(set_up)
        self.addCleanup(connection_created.disconnect, set_up)
        self.check_log_leaves_its_place()
        # Within the limit, a login for each line would be a waste.
        with self.working():
            self.assert_succeed(self.queue.enqueue("log"))
        self.assertIsNotNone(self.seen[-1])

    def test_log_handler_leaves_a_job_its_own_session(self):
        def look_and_log(job):
            self.look_sync(job)
            self.log(job)

        self.look_and_log = look_and_log
        with self.working():
            self.assert_succeed(self.queue.enqueue("look_and_log"))
        self.assertIsNotNone(self.seen[1])

    def test_job_keeps_a_session_that_a_log_handler_has_left_it(self):
        def log_and_look(job):
            # The handler doesn't close this cursor.
            with mock.patch.object(self.handler, "emit", lambda record: connection.cursor()):
                self.log(job)
            self.look_sync(job)
            self.log(job)

        self.log_and_look = log_and_look
        with self.working():
            self.assert_succeed(self.queue.enqueue("log_and_look"))
        self.assertIsNotNone(self.seen[-1])


class UrgencyTests(SyncJobsTestCase):
    def setUp(self):
        super().setUp()
        # Nobody gets an extra place.
        self.enterContext(mock.patch.object(sharing, "EXCEED_AFTER", HOUR))
        self.enterContext(mock.patch.object(borrowing, "ABORTED_WAIT", HOUR))

    def line(self):
        return [waiter.job for waiter in self.pool._line.copy()]

    def test_job_that_holds_another_database_goes_first(self):
        def use_both(job):
            connections["other"].ensure_connection()
            self.look_sync(job)

        self.use_both = use_both
        with added_database(type(self)), self.working():
            self.start("hold")
            other, urgent = self.start_waiting("look_sync"), self.start_waiting("use_both")
            self.assertEqual(self.line(), [urgent, other])

    def test_urgent_job_may_exceed_the_limit_only_as_far_as_djangos_pool_allows(self):
        def use_both(job):
            connections["other"].ensure_connection()
            self.look_sync(job)

        self.use_both = use_both
        with added_database(type(self)), self.working(size=3, concurrency=6):
            self.queue.enqueue_many(["hold"] * 3)
            eventually(lambda: len(self.seen) == 3)
            # Without a pool, the limit would be 5.
            for pool_size, limit in ((2, 3), (4, 4), (9, 5)):
                sql = mock.Mock(wraps=borrowing.sql, pool_size=mock.Mock(return_value=pool_size))
                with self.subTest(pool_size), mock.patch.object(borrowing, "sql", sql):
                    self.start_waiting("use_both")
                    self.assertEqual(self.pool._line[0].limit, limit)

    def test_terminated_job_goes_first_to_clean_up(self):
        def clean_up(job):
            try:
                self.look_sync(job)
            finally:
                is_cleaning.set()
                self.look_sync(job)

        self.clean_up = clean_up
        is_cleaning = threading.Event()
        with self.working():
            self.start("hold")
            other, urgent = self.start_waiting("look_sync"), self.start_waiting("clean_up")
            self.pool._line[-1]._claimed().abort(Terminated("stop"))
            eventually(lambda: is_cleaning.is_set() and len(self.line()) == 2)
            self.assertEqual(self.line(), [urgent, other])

    @tag("dialect")
    def test_thread_outside_an_attempt_is_not_urgent(self):
        with self.working():
            self.start("hold")
            self.start_waiting("look_sync")
            [waiter] = self.pool._line
            with mock.patch.object(waiter._thread, "scoped", None):
                self.assertFalse(waiter.is_urgent())


class DeadSessionTests(SyncJobsTestCase):
    def test_idle_session_is_not_used_after_the_workers_own_connection_broke(self):
        with self.working():
            self.assert_succeed(self.queue.enqueue("look_sync"))
            with mock.patch.object(idle, "_last_break", float("inf")):
                self.assert_succeed(self.queue.enqueue("look_sync"))
        self.assertNotEqual(*self.seen)


class CrowdTests(SyncJobsTestCase):
    @contextmanager
    def crowded(self):
        """Provide the jobs that have started, and one that is held back."""
        with self.working(concurrency=8):
            jobs = [self.start("hold"), *(self.start_waiting("look_sync") for _ in range(2))]
            newcomers = self.up.worker._latest_run.context.session_pools.newcomers
            eventually(lambda: newcomers._in_line.total() == 2)
            late = self.queue.enqueue("note", max_attempts=1)
            claimed_jobs = self.up.worker._latest_run.context.claimed_jobs
            eventually(lambda: Phase.AWAITING_START in {one.phase for one in claimed_jobs.all()})
            yield jobs, late

    def note(self, job):
        self.seen.append("started")

    def test_job_that_is_held_back_starts_when_the_line_moves(self):
        with self.crowded() as (jobs, late):
            self.resume.set()
            self.assert_succeed(*jobs, late)

    def test_stop_releases_a_job_that_is_held_back(self):
        before = set(threading.enumerate())
        with self.crowded() as (jobs, late):
            self.up.worker.stop()
            eventually(lambda: states(late) == ["ready"])
            self.resume.set()
            self.assert_succeed(*jobs)
        self.assertEqual((fresh(late).attempts, "started" in self.seen), (0, False))
        eventually(lambda: set(threading.enumerate()) <= before)

    def test_job_with_another_priority_starts(self):
        with self.crowded():
            self.assert_succeed(self.queue.enqueue("note", priority=50))

    def test_job_of_another_task_starts(self):
        with self.crowded():
            other = send_mail.enqueue()
            eventually(lambda: Job.objects.get(pk=other.id).state == "done")


class RememberTests(SyncJobsTestCase):
    def test_remembered_call_holds_no_connection(self):
        def remember(job):
            job.remember("first", int)
            job.remember("second", self.pause_sync)

        self.remember = remember
        with self.working():
            self.start("remember")
            self.assert_succeed(self.queue.enqueue("look_sync"))

    @tag("lengthy")
    def test_job_keeps_the_connection_that_it_had(self):
        def remember(job):
            self.look_sync(job)
            job.remember("call", int)
            self.seen.append(connection.connection)

        self.remember = remember
        with self.working():
            self.assert_succeed(self.queue.enqueue("remember"))
        self.assertIsNotNone(self.seen[1])
