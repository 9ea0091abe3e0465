"""Jobs share their thread's cache clients, which are closed after each job."""

import asyncio
from typing import ClassVar

from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django.test import TransactionTestCase, override_settings

from django_nobroker import Queue
from tests.support.work import Quiet, work


class RecordingCache(LocMemCache):
    # Each client that was used, and whether it was still open from an earlier job.
    uses: ClassVar[list] = []
    is_open = False

    def get(self, *args, **kwargs):
        self.uses.append((self, self.is_open))
        self.is_open = True

    def close(self, **kwargs):
        self.is_open = False


def read(job):
    cache.get("key")


async def read_in_a_task(job):
    async def get():
        await cache.aget("key")

    await asyncio.create_task(get())


@override_settings(
    CACHES={
        "default": {"BACKEND": f"{__name__}.RecordingCache"},
        "not installed": {"BACKEND": "no_such_library.Cache"},
    }
)
class CacheTests(Quiet, TransactionTestCase):
    def test_jobs_reuse_one_client_per_thread_and_leave_it_closed(self):
        for handler, concurrency in ((read, 1), (read, 2), (read_in_a_task, 1)):
            with self.subTest(handler.__name__, concurrency=concurrency):
                RecordingCache.uses.clear()
                Queue().enqueue_many(range(10))
                self.assertEqual(work(handler, concurrency=concurrency).succeeded, 10)
                clients, were_open = map(set, zip(*RecordingCache.uses, strict=True))
                self.assertLessEqual(len(clients), concurrency)
                self.assertEqual(were_open | {client.is_open for client in clients}, {False})
