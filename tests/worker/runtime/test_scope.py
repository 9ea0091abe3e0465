"""A time limit stops everything that its attempt started, and nothing of other jobs."""

import asyncio
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from glob import glob
from unittest import mock, skipIf, skipUnless

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import Error, connection, transaction
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Queue, policy
from django_nobroker.exceptions import JobTimeout
from django_nobroker.worker.execution import runner
from django_nobroker.worker.runtime import system
from tests.work import DEADLINE, Background, Quiet, eventually, fresh, run, states, worker
from tests.worker.execution.test_timeouts import IS_PLAIN, WHY, wait_for_the_database

LIMIT = 0.5
short_grace = mock.patch.object(runner, "GRACE", 0.2)


@override_settings(NOBROKER={"QUEUES": {"limited": {"TIMEOUT": LIMIT, "MAX_ATTEMPTS": 1}}})
class ScopeCase(Quiet, TransactionTestCase):
    def event(self):
        event = threading.Event()
        self.addCleanup(event.set)
        return event

    def assert_times_out(self, handler, *, abandoned):
        job, working = Queue("limited").enqueue(1), worker(handler, ["limited"])
        run(working)
        self.assertIn("JobTimeout", fresh(job).error_class)
        self.assertIs(working.limit_was_ignored, abandoned)


@skipIf(IS_PLAIN, WHY)
class StatementTests(ScopeCase):
    def test_statements_of_async_handlers_are_cancelled_on_any_thread(self):
        executor = self.enterContext(ThreadPoolExecutor(1))
        ended = []

        def query():
            try:
                wait_for_the_database(None)
            finally:
                ended.append(True)

        async def handler(job):
            await asyncio.gather(
                sync_to_async(query)(),
                asyncio.to_thread(query),
                asyncio.get_running_loop().run_in_executor(executor, query),
            )

        self.assert_times_out(policy(timeout=2)(handler), abandoned=False)
        self.assertEqual(len(ended), 3)

    def test_statements_on_the_handlers_own_threads_are_cancelled(self):
        executor, ended = self.enterContext(ThreadPoolExecutor(1)), []

        def query():
            with suppress(Error):
                wait_for_the_database(None)
            ended.append(True)

        def handler(job):
            threading.Thread(target=query).start()
            executor.submit(query)
            query()

        self.assert_times_out(policy(timeout=2)(handler), abandoned=False)
        self.assertEqual(len(ended), 3)

    @short_grace
    def test_abandoned_handler_loses_its_locks_and_cannot_reconnect(self):
        free, errors = self.event(), []

        def handler(job):
            with suppress(Error, JobTimeout), transaction.atomic():
                Group.objects.create(name="locked")
                free.wait(DEADLINE)
            try:
                connection.close()
                Group.objects.create(name="late")
            except JobTimeout as error:
                errors.append(error)

        self.assert_times_out(handler, abandoned=True)
        Group.objects.create(name="locked")
        free.set()
        eventually(lambda: errors)
        self.assertEqual(Group.objects.count(), 1)


@tag("any-database")
class LeftoverTests(ScopeCase):
    def test_tasks_are_cancelled(self):
        tasks = []

        async def handler(job):
            tasks.append(asyncio.create_task(asyncio.sleep(DEADLINE)))
            await asyncio.sleep(DEADLINE)

        self.assert_times_out(handler, abandoned=False)
        self.assertTrue(tasks[0].cancelled())

    @short_grace
    def test_hanging_executor_thread_stops_the_worker(self):
        free = self.event()

        async def handler(job):
            await asyncio.to_thread(free.wait, DEADLINE)

        self.assert_times_out(handler, abandoned=True)

    @short_grace
    def test_hanging_thread_stops_the_worker(self):
        free = self.event()

        async def handler(job):
            threading.Thread(target=free.wait).start()
            await asyncio.sleep(DEADLINE)

        self.assert_times_out(handler, abandoned=True)

    def test_shared_executor_drops_only_the_calls_of_the_attempt(self):
        executor, free, calls = self.enterContext(ThreadPoolExecutor(1)), self.event(), []
        executor.submit(free.wait)

        async def handler(job):
            executor.submit(calls.append, "late")
            await asyncio.sleep(DEADLINE)

        self.assert_times_out(handler, abandoned=False)
        free.set()
        executor.submit(calls.append, "other").result(DEADLINE)
        self.assertEqual(calls, ["other"])

    @skipUnless(glob("/proc/self/task/*/children"), "needs Linux")
    @short_grace
    def test_only_the_attempts_own_subprocesses_are_killed(self):
        other = self.enterContext(subprocess.Popen(["sleep", "600"]))
        self.addCleanup(other.kill)
        script, pids = "sleep 600 >&- & echo $!; exec >&-; wait", []
        options = {"stdout": subprocess.PIPE, "start_new_session": True}

        def sync(job):
            with subprocess.Popen(["sh", "-c", script], **options) as process:
                pids.extend([process.pid, int(process.stdout.read())])

        async def coroutine(job):
            process = await asyncio.create_subprocess_shell(script, **options)
            pids.extend([process.pid, int(await process.stdout.read())])
            await process.wait()

        for handler in (sync, coroutine):
            self.assert_times_out(handler, abandoned=True)
        self.assertEqual(len(pids), 4)
        eventually(lambda: not any(map(system.is_alive, pids)))
        self.assertIsNone(other.poll())


@tag("any-database")
@short_grace
class DrainTests(ScopeCase):
    def setUp(self):
        super().setUp()
        self.free = {"limited": self.event(), "default": self.event()}
        self.jobs = [Queue(name).enqueue(1) for name in self.free]
        self.worker = worker(lambda job: self.free[job.queue].wait(), None, concurrency=2)
        self.beats = []
        self.worker.on_beat = lambda *tick: self.beats.append(tick)

    def test_job_stays_leased_until_the_others_have_finished(self):
        with Background(self.worker):
            eventually(lambda: sum(retiring for _, retiring in self.beats) > 5)
            during = states(*self.jobs)
            self.free["default"].set()
        self.assertEqual((during, states(*self.jobs)), (["leased"] * 2, ["dead", "done"]))

    @mock.patch.object(runner, "DRAIN", 0.2)
    def test_drain_is_bounded(self):
        run(self.worker)
        self.assertEqual(states(*self.jobs), ["dead", "ready"])
        self.assertEqual(fresh(self.jobs[1]).attempts, 0)

    def test_supervisor_tolerates_silence_for_the_lease_or_the_limit(self):
        queues = {"limited": {"TIMEOUT": 100}}
        with (
            override_settings(NOBROKER={"VISIBILITY_TIMEOUT": 600, "QUEUES": queues}),
            Background(self.worker),
        ):
            for name, patience in (("limited", 100 + runner.GRACE), ("default", 600)):
                eventually(lambda expected=patience: self.beats[-1:] == [(expected, False)])
                self.free[name].set()
