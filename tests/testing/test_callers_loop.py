"""run_due() under the event loop of a notebook or of an async test."""

import asyncio
import os
from unittest import mock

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
