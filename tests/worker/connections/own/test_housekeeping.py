"""The threads of a worker with one slot share a connection, unless one of them keeps it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from django.db import OperationalError, connections
from django.test import TransactionTestCase, tag

from django_nobroker.worker.connections.own import housekeeping as module
from django_nobroker.worker.connections.own.connection import Unreachable, WorkerConnection
from django_nobroker.worker.connections.own.housekeeping import HousekeepingConnection
from django_nobroker.worker.connections.replacing import take_own
from tests.support.work import DEADLINE, Quiet


def session():
    connections["default"].ensure_connection()
    return connections["default"].connection


@tag("locks")
class SharingTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.housekeeping = HousekeepingConnection("default")
        self.housekeeping.start()
        self.addCleanup(self.housekeeping.close)
        self.first, self.second = self.thread(), self.thread()

    def thread(self):
        """Return a function that runs database work on a thread like those of a worker."""
        pool = self.enterContext(ThreadPoolExecutor(1, initializer=take_own, initargs=["default"]))
        self.addCleanup(pool.submit, connections.close_all)
        db = WorkerConnection("default", self.housekeeping)
        return lambda work: pool.submit(db.run, work)

    def test_threads_use_the_same_session(self):
        self.assertIs(self.first(session).result(), self.second(session).result())

    def test_broken_session_is_replaced_for_all_threads(self):
        old = self.first(session).result()
        with self.assertRaises(Unreachable):
            self.first(mock.Mock(side_effect=OperationalError("gone"))).result()
        new = self.second(session).result()
        self.assertIsNot(new, old)
        self.assertIs(self.first(session).result(), new)

    def test_thread_waits_only_once_for_a_session_that_is_kept(self):
        kept, free = threading.Event(), threading.Event()
        self.addCleanup(free.set)
        shared = self.first(session).result()

        def keep():
            with self.housekeeping.borrow():
                kept.set()
                free.wait(2 * DEADLINE)

        holder = threading.Thread(target=keep)
        holder.start()
        self.assertTrue(kept.wait(DEADLINE))
        with mock.patch.object(module, "SHARE_WAIT", 0.01):
            own = self.second(session).result(DEADLINE)
        with mock.patch.object(module, "SHARE_WAIT", 2 * DEADLINE):
            self.assertIs(self.second(session).result(DEADLINE), own)
        self.assertIsNot(own, shared)
        free.set()
        holder.join()
        self.assertIs(self.second(session).result(), shared)
