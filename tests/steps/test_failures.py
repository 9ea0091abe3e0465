"""Checkpoints on a worker's threads, when the handler is cancelled or its transaction fails."""

import asyncio
import threading
import time
from contextlib import suppress
from unittest import mock, skipUnless

from django.db import connection, transaction
from django.test import TransactionTestCase, skipUnlessDBFeature

from django_nobroker import Queue, Retry, policy
from django_nobroker.models import Attempt, Step
from django_nobroker.worker.claimed import ClaimedJob
from tests.work import DEADLINE, Quiet, elsewhere, eventually, fresh, work

from .tables import Row, Tables, counts, increment


class WorkerTestCase(Quiet, Tables, TransactionTestCase):
    def run_job(self, handler, state, max_attempts=1, **options):
        job = Queue().enqueue(None, max_attempts=max_attempts)
        work(handler, **options)
        job = fresh(job)
        self.assertEqual(job.state, state, job.last_error)
        return job


class SuspensionTests(WorkerTestCase):
    def test_sleep_in_a_task_group(self):
        async def handler(job):
            async with asyncio.TaskGroup() as group:
                group.create_task(job.asleep("wait", 3600))

        self.run_job(handler, "ready")

    def test_swallowed_sleep_still_suspends(self):
        async def handler(job):
            await asyncio.gather(job.asleep("wait", 3600), return_exceptions=True)
            with suppress(BaseException):
                await job.astep("too early", int)

        self.run_job(handler, "ready")
        self.assertEqual(Step.objects.get().name, "wait")

    def test_error_during_a_suspension_is_a_failure(self):
        def handler(job):
            try:
                job.sleep("wait", 3600)
            finally:
                raise ValueError

        self.run_job(handler, "dead")

    def test_cancelled_job_starts_no_further_step(self):
        def handler(job):
            Queue().cancel(id=job.id)
            eventually(lambda: job.lease_lost)
            job.step("charge", calls.append, 1)

        calls = []
        with self.settings(NOBROKER={"VISIBILITY_TIMEOUT": 2}):
            self.run_job(handler, "cancelled", max_attempts=5)
        self.assertEqual(calls, [])


class AsyncTests(WorkerTestCase):
    def test_gathered_steps_are_all_saved(self):
        async def create(pk):
            await Row.objects.acreate(id=pk)

        async def handler(job):
            await asyncio.gather(*(job.astep(str(pk), create, pk) for pk in (11, 12, 13)))

        self.run_job(handler, "done")
        self.assertEqual((Row.objects.count(), Step.objects.count()), (13, 3))

    def test_time_limit_rolls_back_the_chunk(self):
        @policy(timeout=3600)
        async def handler(job):
            async with job.each(Row.objects.all(), 3) as rows:
                async for chunk in rows.achunks():
                    await asyncio.gather(*(Row(id=row.pk, count=1).asave() for row in chunk))
                    if chunk[0].pk == 4:
                        overdue.set()
                        await asyncio.Event().wait()

        overdue = threading.Event()
        with mock.patch.object(ClaimedJob, "is_overdue", property(lambda held: overdue.is_set())):
            self.assertIn("JobTimeout", self.run_job(handler, "dead").last_error)
        self.assertEqual(counts(), [1] * 3 + [0] * 7)

    def test_chunk_that_outlives_the_handler_is_rolled_back(self):
        async def handler(job):
            # As in a task that gather() leaves running, or whose __aexit__() is cancelled.
            loops.append(await job.each(Row.objects.all(), 3).__aenter__())
            await (await anext(loops[0])).adelete()

        loops = []
        self.assertIn("still open", self.run_job(handler, "dead").last_error)
        self.assertEqual(counts(), [0] * 10)


class IteratorTests(WorkerTestCase):
    def test_time_limit_stops_an_iterator_that_hangs(self):
        def items():
            yield 1
            for _ in range(int(DEADLINE * 100)):
                Row.objects.count()
                time.sleep(0.01)

        @policy(timeout=1)
        def handler(job):
            with job.each(items(), 2, name="rows") as rows:
                for pk in rows:
                    increment(Row(id=pk))

        self.assertIn("JobTimeout", self.run_job(handler, "dead").last_error)
        self.assertEqual(counts(), [0] * 10)


class TransactionTests(WorkerTestCase):
    def test_failing_commit_hook_does_not_repeat_its_chunk(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows:
                for row in rows:
                    increment(row)
                    transaction.on_commit(mock.Mock(side_effect=Retry))

        self.run_job(handler, "done", max_attempts=2)
        self.assertEqual((counts(), Attempt.objects.count()), ([1] * 10, 4))

    @skipUnlessDBFeature("has_select_for_update")
    def test_deadlock_uses_no_attempt(self):
        def both(job):
            increment(Row(id=job.payload[0]))
            if not job.snoozes and job.attempts == 1:
                barrier.wait(DEADLINE)
            increment(Row(id=job.payload[1]))

        barrier = threading.Barrier(2)
        Queue().enqueue_many([[1, 2], [2, 1]])
        work(lambda job: job.step("both", both, job), concurrency=2, burst=False, max_jobs=3)
        self.assertEqual((counts()[:2], Attempt.objects.count()), ([2, 2], 0))

    @skipUnless(connection.vendor == "postgresql", "Only PostgreSQL always reports the conflict.")
    def test_serialization_failure_uses_no_attempt(self):
        def handler(job):
            with job.each(Row.objects.all(), 3) as rows:
                for row in rows:
                    if row.pk == 5 and not row.count:
                        with elsewhere():
                            increment(row)
                    increment(row)

        from django.db.backends.postgresql.psycopg_any import IsolationLevel

        level = IsolationLevel.REPEATABLE_READ
        with mock.patch.dict(connection.settings_dict["OPTIONS"], isolation_level=level):
            self.run_job(handler, "done", max_attempts=2, burst=False, max_jobs=2)
        self.assertEqual((counts(), Attempt.objects.count()), ([1] * 4 + [2] + [1] * 5, 0))
