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
from django.test import TestCase, TransactionTestCase

from django_nobroker import Queue
from django_nobroker.testing import run_due
from tests.support.greenlets import SuspendedLoop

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

    def test_async_test_gets_no_warning_about_asyncio_run(self):
        def run_and_close():
            try:
                return run_due(handler=count_groups)
            finally:
                connections.close_all()

        Queue().enqueue(None)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            stats = asyncio.run(sync_to_async(run_and_close)())
        self.assertEqual(stats.succeeded, 1)


@skipUnless(find_spec("greenlet"), "needs greenlet")
class BrowserTestTests(TransactionTestCase):
    def test_jobs_run_in_the_tests_transaction_and_can_use_the_browser(self):
        def count(job):
            browser.call()
            counts.append(Group.objects.count())

        async def acount(job):
            counts.append(await Group.objects.acount())

        counts = []
        self.enterContext(mock.patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="true"))
        browser = self.enterContext(closing(SuspendedLoop()))
        self.enterContext(closing(connections["default"]))
        atomics = TestCase._enter_atomics()
        self.addCleanup(TestCase._rollback_atomics, atomics)
        Group.objects.create(name="uncommitted")
        for handler in (acount, count):
            Queue().enqueue_many([1, 2])
            run_due(handler=handler)
        self.assertEqual([*counts, Group.objects.count()], [1] * 5)
