"""An async job ends cleanly: the asyncio tasks that it leaves running, and a blocked loop."""

import asyncio
import gc
import threading
from datetime import timedelta
from unittest import mock

from django.contrib.auth.models import Group
from django.test import TransactionTestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import Job, Queue, Reject, Retry, Snooze
from django_nobroker.exceptions import Terminated
from django_nobroker.outcomes import Suspend
from django_nobroker.signals import worker_stopped
from django_nobroker.worker import lifecycle, shutdown
from django_nobroker.worker.execution import asyncio_tasks, timeouts
from django_nobroker.worker.jobs.claimed import LeaseState
from tests.support.rows import HOUR
from tests.support.work import DEADLINE, Quiet, eventually, fresh, run, work, worker
from tests.worker.limits import claim_of, pass_limit, reach_limit

TAGS = ["runtime"]


async def keep_alive():
    await asyncio.Event().wait()


@override_settings(NOBROKER={"BACKOFF": {"base": 0}, "TIMEOUT": HOUR})
class FailedAttemptTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.job = Queue().enqueue(None)
        self.tasks = []
        self.enterContext(mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0))

    def assert_waits_for_tasks(self, error):
        async def follow_up():
            await asyncio.sleep(0.02)
            states.append((await Job.objects.aget()).fence)

        async def call():
            await asyncio.sleep(0.02)
            self.tasks.append(asyncio.create_task(follow_up()))

        async def fail():
            raise errors.pop()

        async def handler(job):
            if errors:
                states.append(job.fence)
                await asyncio.gather(call(), fail())

        errors = [error]
        states = []
        work(handler, concurrency=2)
        self.assertEqual(fresh(self.job).state, "done")
        self.assertEqual(states, [states[0]] * 2)

    def test_failure_waits_for_its_tasks_and_for_those_that_they_start(self):
        self.assert_waits_for_tasks(OSError())

    @tag("lengthy")
    def test_snooze_waits_too(self):
        self.assert_waits_for_tasks(Snooze(0))

    def run_beside_endless_task(self, end):
        """Return the warnings of an attempt whose task must still run in the next job."""

        async def handler(job):
            if job.id != self.job.id:
                has_ended.append(self.tasks[0].done())
                return
            self.tasks.append(asyncio.create_task(keep_alive()))
            end(job)

        has_ended = []
        Queue().enqueue(None)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            work(handler)
        self.assertEqual(has_ended, [False])
        return [line for line in logs.output if "still run" in line]

    def test_task_that_remains_is_named_but_not_cancelled(self):
        with mock.patch.object(asyncio_tasks, "FAILED_WAIT", 0.01):
            [warning] = self.run_beside_endless_task(mock.Mock(side_effect=Reject))
        self.assertIn("keep_alive", warning)
        self.assertIn(str(self.job), warning)

    @tag("lengthy")
    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", 0.01)
    def test_collecting_an_abandoned_task_does_not_make_its_function_awaited_again(self):
        async def consume(pages):
            await pages.get()

        async def produce():
            raise Reject

        async def handler(job):
            if job.id == self.job.id:
                await asyncio.gather(produce(), consume(asyncio.Queue()))
            # The first job's traceback is freed once its outcome is saved.
            while any(task.get_coro().__name__ == "consume" for task in asyncio.all_tasks()):
                gc.collect()
                await asyncio.sleep(0.01)
            marked.extend(claim_of(job).handler.lasting_functions)

        marked = []
        Queue().enqueue(None)
        work(handler)
        self.assertEqual(marked, [consume.__qualname__])

    @tag("lengthy")
    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    def test_wait_ends_before_the_time_limit(self):
        with mock.patch.object(asyncio_tasks, "LIMIT_MARGIN", HOUR):
            self.assertTrue(self.run_beside_endless_task(mock.Mock(side_effect=Reject)))

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    def test_time_limit_during_the_wait_keeps_the_handlers_error(self):
        def reject(job):
            asyncio.get_running_loop().call_soon(reach_limit, job)
            raise Reject

        self.run_beside_endless_task(reject)
        self.assertIn("Reject", fresh(self.job).error_class)

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    @mock.patch.object(asyncio_tasks, "STOP_CHECK", 0.01)
    def test_wait_that_a_stop_ends_delays_the_retry(self):
        async def handler(job):
            self.tasks.append(asyncio.create_task(keep_alive()))
            asyncio.get_running_loop().call_soon(stopping.stop)
            raise OSError

        stopping = worker(handler, shutdown_timeout=DEADLINE / 2)
        run(stopping)
        soon = timezone.now() + timedelta(seconds=HOUR / 2)
        self.assertGreater(fresh(self.job).available_at, soon)

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    @mock.patch.object(asyncio_tasks, "STOP_CHECK", 0.01)
    def test_stop_ends_the_wait(self):
        async def handler(job):
            self.tasks.append(asyncio.create_task(keep_alive()))
            asyncio.get_running_loop().call_soon(stopping.stop)
            raise Reject

        stopping = worker(handler, shutdown_timeout=DEADLINE / 2)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            run(stopping)
        self.assertIn("still run", logs.output[0])
        self.assertEqual(fresh(self.job).state, "dead")

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", 0.01)
    def test_attempt_that_has_lost_its_lease_does_not_wait(self):
        def lose_lease(job):
            claim_of(job).lease = LeaseState.LOST
            raise Reject

        self.assertEqual(self.run_beside_endless_task(lose_lease), [])

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", 0.01)
    def test_attempt_that_was_aborted_does_not_wait(self):
        def abort(job):
            claim_of(job).aborted_by = Terminated("stop")
            raise Reject

        self.assertEqual(self.run_beside_endless_task(abort), [])

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", 0.01)
    def test_suspension_does_not_wait(self):
        suspend = mock.Mock(side_effect=Suspend(HOUR))
        self.assertEqual(self.run_beside_endless_task(suspend), [])

    def test_abort_remains_the_error_if_the_cleanup_is_cancelled_too(self):
        claimed = mock.Mock(aborted_by=Terminated("stop"), has_ended_by_itself=False)
        claimed.job.checkpoints.cancel_calls.side_effect = asyncio.CancelledError
        asyncio.run(asyncio_tasks.end_attempt(claimed, asyncio.CancelledError()))
        self.assertFalse(claimed.has_ended_by_itself)

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    def test_success_does_not_wait(self):
        self.assertEqual(self.run_beside_endless_task(lambda job: None), [])

    @mock.patch.object(asyncio_tasks, "FAILED_WAIT", HOUR)
    def test_failure_does_not_wait_for_the_task_of_another_job(self):
        async def handler(job):
            if self.tasks:
                raise Reject
            self.tasks.append(asyncio.create_task(keep_alive()))

        second = Queue().enqueue(None)
        work(handler)
        self.assertEqual(fresh(second).state, "dead")


@override_settings(NOBROKER={"TIMEOUT": HOUR})
class LastingTaskTests(Quiet, TransactionTestCase):
    """Each job starts a task of the same function, and is rejected."""

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.multiple(asyncio_tasks, FAILED_WAIT=0, EXIT_WAIT=0))
        self.tasks = []

    def start(self, awaitable):
        async def call():
            await awaitable

        self.tasks.append(asyncio.create_task(call()))

    def run_jobs(self, *bodies):
        """Run one job for each function. Only the first has a wait that can run out."""

        async def handler(job):
            if job.payload:
                asyncio_tasks.FAILED_WAIT = HOUR
            await bodies[job.payload](job)
            raise Reject

        Queue().enqueue_many(range(len(bodies)))
        self.assertEqual(work(handler).dead, len(bodies))

    async def leave_endless(self, job):
        self.start(asyncio.get_running_loop().create_future())

    async def leave_slow(self, job):
        self.answer = asyncio.get_running_loop().create_future()
        self.start(self.answer)

    async def end_slow(self, job):
        self.answer.set_result(None)
        await self.tasks[-1]

    def is_waited_for_after(self, *bodies):
        """Return whether a later attempt waits for a short task of the same function."""

        async def leave_short(job):
            attempt = asyncio.current_task()
            self.start(asyncio.sleep(0))
            self.tasks[-1].add_done_callback(lambda task: has_waited.append(not attempt.done()))

        has_waited = []
        self.run_jobs(*bodies, leave_short)
        return has_waited == [True]

    def test_function_that_has_outlasted_a_wait_is_named_but_not_waited_for_again(self):
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            self.run_jobs(self.leave_endless, self.leave_endless)
        self.assertEqual(len([line for line in logs.output if "still run" in line]), 2)

    def test_skipped_wait_delays_the_next_attempt(self):
        async def handler(job):
            await self.leave_endless(job)
            if job.payload:
                asyncio_tasks.FAILED_WAIT = HOUR / 2
            raise errors[job.payload]

        errors = [Reject(), OSError(), Retry(delay=0), Snooze(0)]
        _, *jobs = Queue().enqueue_many(range(len(errors)))
        work(handler, max_jobs=len(errors))
        soon = timezone.now() + timedelta(seconds=HOUR / 4)
        self.assertEqual([fresh(job).available_at > soon for job in jobs], [True] * 3)

    def test_function_is_waited_for_again_once_its_task_has_ended(self):
        self.assertTrue(self.is_waited_for_after(self.leave_slow, self.end_slow))

    def test_cancelled_task_does_not_count_as_ended(self):
        async def cancel(job):
            self.tasks[0].cancel()
            await asyncio.wait(self.tasks)

        self.assertFalse(self.is_waited_for_after(self.leave_endless, cancel))

    @tag("lengthy")
    def test_one_call_that_hangs_does_not_end_the_waits_for_good(self):
        bodies = self.leave_endless, self.leave_slow, self.end_slow
        self.assertTrue(self.is_waited_for_after(*bodies))

    def test_skipped_task_counts_only_if_a_wait_would_have_seen_it_end(self):
        async def leave_too_slow(job):
            asyncio_tasks.FAILED_WAIT = 0
            await self.leave_slow(job)

        bodies = self.leave_endless, leave_too_slow, self.end_slow
        self.assertFalse(self.is_waited_for_after(*bodies))

    @mock.patch.object(asyncio_tasks, "LIMIT_MARGIN", HOUR)
    def test_wait_that_the_time_limit_has_cut_short_does_not_count(self):
        async def restore_margin(job):
            asyncio_tasks.LIMIT_MARGIN = 0

        self.assertTrue(self.is_waited_for_after(self.leave_endless, restore_margin))


class ExitTests(TransactionTestCase):
    def on_worker_stopped(self, receiver):
        worker_stopped.connect(receiver, weak=False)
        self.addCleanup(worker_stopped.disconnect, receiver)

    def leave_behind(self, function):
        async def handler(job):
            self.tasks.append(asyncio.create_task(function()))

        self.tasks = []
        Queue().enqueue(None)
        work(handler)
        return self.tasks[0]

    @mock.patch.object(asyncio_tasks, "EXIT_WAIT", DEADLINE)
    @mock.patch.object(shutdown, "THREAD_GRACE", DEADLINE)
    def test_exit_waits_for_a_task(self):
        async def record():
            await asyncio.to_thread(is_exiting.wait, DEADLINE)
            await Group.objects.acreate(name="late")

        async def wait_at_exit(*args):
            is_exiting.set()
            await original(*args)

        is_exiting = threading.Event()
        original = asyncio_tasks.wait_at_exit
        with mock.patch.object(asyncio_tasks, "wait_at_exit", wait_at_exit):
            self.leave_behind(record)
        self.assertTrue(Group.objects.exists())

    @mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0)
    def test_receiver_of_worker_stopped_can_finish_a_task(self):
        async def send_batches():
            await is_closing.wait()
            return "sent"

        def flush(**kwargs):
            is_closing.set()
            results.append(self.tasks[0].get_loop().run_until_complete(self.tasks[0]))

        is_closing = asyncio.Event()
        results = []
        self.on_worker_stopped(flush)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            loop = self.leave_behind(send_batches).get_loop()
        self.assertEqual(results, ["sent"])
        eventually(loop.is_closed)

    def test_async_receiver_runs_on_the_jobs_loop_although_no_task_is_left(self):
        async def flush(**kwargs):
            await Group.objects.acreate(name="flushed")
            loops.append(asyncio.get_running_loop())

        loops = []
        self.on_worker_stopped(flush)
        loop = self.leave_behind(lambda: asyncio.sleep(0)).get_loop()
        self.assertEqual(loops, [loop])
        eventually(loop.is_closed)

    @mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0)
    def test_tasks_run_during_a_sync_receiver(self):
        def wait_for_task(**kwargs):
            self.tasks[0].get_loop().call_soon_threadsafe(is_closing.set)
            eventually(self.tasks[0].done)

        is_closing = asyncio.Event()
        self.on_worker_stopped(wait_for_task)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.leave_behind(is_closing.wait)

    @mock.patch.multiple(asyncio_tasks, EXIT_WAIT=0.001, FLUSH_WAIT=DEADLINE)
    @mock.patch.object(shutdown, "THREAD_GRACE", DEADLINE)
    def test_exit_waits_for_a_task_that_a_receiver_starts(self):
        async def flush(**kwargs):
            self.tasks.append(asyncio.create_task(asyncio.sleep(0.05, "sent")))

        self.on_worker_stopped(flush)
        self.leave_behind(lambda: asyncio.sleep(0))
        self.assertEqual(self.tasks[1].result(), "sent")

    @mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0)
    def test_receiver_of_worker_stopped_can_close_the_loop(self):
        def close(**kwargs):
            [task] = self.tasks
            task.cancel()
            task.get_loop().run_until_complete(asyncio.wait([task]))
            task.get_loop().close()

        self.on_worker_stopped(close)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            self.leave_behind(keep_alive)

    @mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0)
    @mock.patch.object(lifecycle, "FORCED_GRACE", 0.01)
    def test_forced_exit_cancels_a_task_although_a_receiver_hangs(self):
        def hang(worker, **kwargs):
            worker.stop(at_once=True)
            cancelled.append(eventually(self.tasks[0].cancelled))

        cancelled = []
        self.on_worker_stopped(hang)
        with self.assertLogs("django_nobroker", "WARNING"):
            self.leave_behind(keep_alive)
        self.assertEqual(cancelled, [True])

    def test_exit_cancels_and_names_the_rest(self):
        with (
            mock.patch.object(asyncio_tasks, "EXIT_WAIT", 0.01),
            self.assertLogs("django_nobroker", "WARNING") as logs,
        ):
            eventually(self.leave_behind(keep_alive).cancelled)
        self.assertRegex(logs.output[0], "Cancelling 1 asyncio task.*keep_alive")


@override_settings(NOBROKER={"TIMEOUT": HOUR, "MAX_ATTEMPTS": 1})
@mock.patch.object(timeouts, "BLOCKED_AFTER", 0.01)
class BlockedLoopTests(Quiet, TransactionTestCase):
    def time_out_beside(self, neighbour):
        """Return the error of a job that times out while `neighbour(its job)` runs."""

        async def handler(job):
            if job.payload == "waits":
                waiting.append(job)
                await keep_alive()
            await asyncio.to_thread(eventually, lambda: waiting)
            await neighbour(waiting[0])

        waiting = []
        victim = Queue().enqueue("waits")
        self.blocker = Queue().enqueue("blocks")
        work(handler, concurrency=2)
        return fresh(victim).last_error

    async def block(self, victim):
        pass_limit(victim)

    def assert_blocker_is_named(self, text):
        self.assertIn(f"handler ({self.blocker}) is blocking the event loop", text)

    @tag("lengthy")
    def test_error_names_the_job_that_blocks_the_loop(self):
        self.assert_blocker_is_named(self.time_out_beside(self.block))

    def test_error_names_the_job_whose_task_blocks_the_loop(self):
        error = self.time_out_beside(lambda victim: asyncio.gather(self.block(victim)))
        self.assert_blocker_is_named(error)

    def test_job_that_awaits_is_not_blamed(self):
        error = self.time_out_beside(lambda victim: asyncio.to_thread(pass_limit, victim))
        self.assertIn("time limit", error)
        self.assertNotIn("blocking", error)

    def test_log_names_the_blocker_when_the_other_job_cannot_stop(self):
        async def block(victim):
            claimed = claim_of(victim)
            pass_limit(victim)
            claimed.aborted_at -= timeouts.GRACE
            eventually(lambda: any("did not stop" in line for line in logs.output))

        with self.assertLogs("django_nobroker", "ERROR") as logs:
            self.time_out_beside(block)
        self.assert_blocker_is_named(next(line for line in logs.output if "did not stop" in line))
