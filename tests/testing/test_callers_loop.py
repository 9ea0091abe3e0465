"""run_due() under the event loop of a notebook, an async test or a browser test."""

import asyncio
import os
import sys
from contextlib import closing
from importlib.util import find_spec
from unittest import mock, skipUnless

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connections
from django.test import TransactionTestCase

from django_nobroker import Queue
from django_nobroker.testing import run_due
from django_nobroker.worker.connections import unmanaged

TAGS = ["runtime"]


def count_groups(job):
    Group.objects.count()


class CallersLoopTests(TransactionTestCase):
    @mock.patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="true")
    def test_loop_keeps_running_after_run_due(self):
        async def cell():
            loop = asyncio.get_running_loop()
            stats = run_due(handler=count_groups)
            connections.close_all()
            self.assertIs(asyncio.get_running_loop(), loop)
            return stats

        Queue().enqueue(None)
        self.assertEqual(asyncio.run(cell()).succeeded, 1)

    @mock.patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="true")
    def test_loop_keeps_running_after_run_due_in_a_callback(self):
        def callback():
            loop.stop()
            run_due(handler=count_groups)
            connections.close_all()
            running.append(asyncio._get_running_loop())

        # Without greenlets, every running loop is the caller's.
        if "greenlet" not in sys.modules:
            sys.modules["greenlet"] = mock.Mock()
            self.addCleanup(sys.modules.pop, "greenlet")
        running = []
        Queue().enqueue(None)
        with closing(asyncio.new_event_loop()) as loop:
            loop.call_soon(callback)
            loop.run_forever()
        self.assertEqual(running, [loop])

    @skipUnless(find_spec("greenlet"), "needs greenlet")
    @mock.patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="true")
    def test_async_jobs_run_beside_a_loop_in_a_suspended_greenlet(self):
        from greenlet import getcurrent, greenlet

        async def handler(job):
            pass

        def ask_loop():
            # This is how the sync API of Playwright waits.
            own = getcurrent()
            loop.call_soon(lambda: own.switch(asyncio._get_running_loop()))
            return dispatcher.switch()

        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        dispatcher = greenlet(loop.run_forever)
        self.addCleanup(dispatcher.switch)
        self.addCleanup(loop.stop)
        ask_loop()
        Queue().enqueue_many([1, 2])
        self.assertEqual(run_due(handler=handler).succeeded, 2)
        self.assertIs(ask_loop(), loop)

    def test_async_test_gets_no_warning_about_asyncio_run(self):
        def run_on_watched_connection():
            # As after an earlier test has run a worker.
            connections["default"].ensure_connection()
            unmanaged.track(connections["default"])
            try:
                return run_due(handler=count_groups)
            finally:
                connections.close_all()
                del connections["default"]

        Queue().enqueue(None)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            stats = asyncio.run(sync_to_async(run_on_watched_connection)())
        self.assertEqual(stats.succeeded, 1)
