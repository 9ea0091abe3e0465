"""A job doesn't wait for a shared connection while the holders may be waiting for it."""

import asyncio
import logging
import threading
from contextlib import nullcontext
from unittest import mock

from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

from django_nobroker.worker.claiming.claimer import Claimer
from django_nobroker.worker.connections import borrowing, registry
from tests.support.aliases import added_database
from tests.support.statements import ask, execute
from tests.support.work import eventually, states

from .sharing import SESSION, SET_TENANT, SharingTestCase

TAGS = ["locks", "driver"]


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

    def test_log_handler_leaves_a_session_that_a_receiver_has_changed(self):
        def set_up(**kwargs):
            if registry.is_managed_thread():
                execute(SET_TENANT)

        connection_created.connect(set_up)
        self.addCleanup(connection_created.disconnect, set_up)
        self.check_log_leaves_its_place()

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


class DeadSessionTests(SyncJobsTestCase):
    def test_idle_session_is_not_used_after_the_workers_own_connection_broke(self):
        with self.working():
            self.assert_succeed(self.queue.enqueue("look_sync"))
            with mock.patch.object(borrowing, "last_break", return_value=float("inf")):
                self.assert_succeed(self.queue.enqueue("look_sync"))
        self.assertNotEqual(*self.seen)


class CrowdTests(SyncJobsTestCase):
    def test_no_job_starts_while_many_wait_for_their_first_connection(self):
        polled = threading.Event()
        claim = Claimer.claim

        def note_poll(claimer):
            was_enqueued = bool(late)
            batch = claim(claimer)
            if was_enqueued:
                polled.set()
            return batch

        late = []
        with mock.patch.object(Claimer, "claim", note_poll), self.working(concurrency=8):
            jobs = [self.start("hold"), *(self.start_waiting("look_sync") for _ in range(2))]
            late.append(self.queue.enqueue("look_sync"))
            eventually(polled.is_set)
            self.assertEqual(states(*late), ["ready"])
            self.resume.set()
            self.assert_succeed(*jobs, *late)


class RememberTests(SyncJobsTestCase):
    def test_remembered_call_holds_no_connection(self):
        def remember(job):
            job.remember("first", int)
            job.remember("second", self.pause_sync)

        self.remember = remember
        with self.working():
            self.start("remember")
            self.assert_succeed(self.queue.enqueue("look_sync"))

    def test_job_keeps_the_connection_that_it_had(self):
        def remember(job):
            self.look_sync(job)
            job.remember("call", int)
            self.seen.append(connection.connection)

        self.remember = remember
        with self.working():
            self.assert_succeed(self.queue.enqueue("remember"))
        self.assertIsNotNone(self.seen[1])
