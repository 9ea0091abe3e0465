"""A log handler that writes to a table raises on the event loop. That changes no job's outcome."""

import asyncio
import logging
from unittest import mock

from django.contrib.auth.models import Group
from django.test import TransactionTestCase, override_settings

from django_nobroker import Queue, Reject, policy
from django_nobroker.worker.execution import asyncio_tasks
from tests.support.work import DEADLINE, eventually, fresh, work

TAGS = ["runtime"]


class TableHandler(logging.Handler):
    """Lets errors through, as the usual packages do."""

    def __init__(self):
        super().__init__()
        self.refused = []

    def emit(self, record):
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return
        self.refused.append(record.getMessage())
        Group.objects.create(name=record.getMessage())


async def fail_in_callback():
    asyncio.get_running_loop().call_soon(int, "not a number")
    await asyncio.sleep(0)
    await asyncio.sleep(0)


@override_settings(NOBROKER={"BACKOFF": {"base": 0}, "MAX_ATTEMPTS": 3})
class LogTableTests(TransactionTestCase):
    def setUp(self):
        self.job = Queue().enqueue(None)
        self.table = TableHandler()
        for logger in map(logging.getLogger, ("django_nobroker", "asyncio")):
            self.enterContext(mock.patch.multiple(logger, handlers=[self.table], propagate=False))
            self.addCleanup(logger.setLevel, logger.level)
            logger.setLevel(logging.INFO)

    def assert_ends(self, handler, state, *, refused):
        work(handler)
        job = fresh(self.job)
        self.assertEqual((job.state, job.attempts), (state, 1))
        self.assertIn(refused, "\n".join(self.table.refused))

    def test_failed_attempt_waits_for_its_remembered_calls(self):
        async def ask():
            has_begun.set()
            await asyncio.to_thread(eventually, lambda: self.table.refused)
            answers.append("paid")

        async def reject():
            await has_begun.wait()
            raise Reject

        async def handler(job):
            await asyncio.gather(job.aremember("ask", ask), reject())

        has_begun = asyncio.Event()
        answers = []
        self.assert_ends(handler, "dead", refused="remembered call")
        self.assertEqual(answers, ["paid"])

    @mock.patch.multiple(asyncio_tasks, FAILED_WAIT=0, EXIT_WAIT=0)
    def test_rejected_job_runs_once_and_its_task_is_cancelled_at_exit(self):
        async def handler(job):
            tasks.append(asyncio.create_task(asyncio.sleep(DEADLINE * 2)))
            raise Reject

        tasks = []
        self.assert_ends(handler, "dead", refused="still run")
        eventually(tasks[0].cancelled)

    def test_failed_callback_does_not_end_the_worker(self):
        async def handler(job):
            await fail_in_callback()

        self.assert_ends(handler, "done", refused="Exception in callback")

    def test_failed_callback_does_not_fail_a_job_on_its_own_loop(self):
        @policy(atomic=True)
        async def handler(job):
            await fail_in_callback()

        self.assert_ends(handler, "done", refused="Exception in callback")

    def test_any_error_in_the_loops_exception_handler_is_ignored(self):
        async def handler(job):
            await fail_in_callback()

        with mock.patch.object(Group.objects, "create", side_effect=OSError):
            self.assert_ends(handler, "done", refused="Exception in callback")

    def test_slow_callback_in_debug_mode_does_not_end_the_worker(self):
        async def handler(job):
            loop = asyncio.get_running_loop()
            loop.set_debug(True)
            loop.slow_callback_duration = 0
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            loop.slow_callback_duration = DEADLINE

        self.assert_ends(handler, "done", refused="Executing")
