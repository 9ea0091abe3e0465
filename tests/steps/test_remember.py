"""A call of `job.remember()` is paid once. A local server counts the calls."""

import asyncio
import itertools
import threading
from contextlib import suppress
from contextvars import Context
from unittest import mock, skipIf

from asgiref.sync import sync_to_async
from django.db import OperationalError, connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue, Reject, Snooze, policy, send
from django_nobroker.exceptions import LeaseLost
from django_nobroker.models import Attempt, Step
from django_nobroker.steps import remembered
from django_nobroker.testing import run_due, run_interrupted
from django_nobroker.transitions import steps
from django_nobroker.worker.execution import asyncio_tasks
from tests.support.counting_server import CountingServer
from tests.support.rows import HOUR
from tests.support.work import DEADLINE, Quiet, eventually, fresh, run, work, worker
from tests.worker.limits import reach_limit

RETRY_AT_ONCE = {"BACKOFF": {"base": 0}, "MAX_ATTEMPTS": 3}


class Calls(Quiet):
    def setUp(self):
        super().setUp()
        self.server = self.enterContext(CountingServer())
        self.job = Queue().enqueue(None)

    def pay(self, job, name):
        return job.remember(name, self.server.call, name)

    def apay(self, job, name):
        return job.aremember(name, self.server.acall, name)

    def assert_outcome(self, state, /, **calls):
        job = fresh(self.job)
        self.assertEqual((job.state, dict(self.server.received)), (state, calls), job.last_error)

    def assert_saved(self, *names):
        self.assertCountEqual(Step.objects.values_list("name", flat=True), names)


@override_settings(NOBROKER=RETRY_AT_ONCE)
class ResultTests(Calls, TestCase):
    def test_sync_form_in_an_async_handler_names_the_async_one(self):
        async def handler(job):
            self.pay(job, "a")

        work(handler)
        self.assert_outcome("dead")
        self.assertIn("job.aremember()", fresh(self.job).last_error)

    def test_retry_gets_the_result_without_a_call(self):
        def handler(job):
            answers.append(self.pay(job, "a"))
            answers.append(self.pay(job, "b"))

        answers = []
        self.server.failures["b"] = 1
        run_due(handler=handler)
        self.assert_outcome("done", a=1, b=2)
        self.assertEqual(answers, ["A", "A", "B"])

    def test_sync_and_async_functions_work_in_both_forms(self):
        def handler(job):
            answers.append(job.remember("a", self.server.acall, "a"))

        async def async_handler(job):
            answers.append(await job.aremember("b", self.server.call, line="b"))
            # Like an SDK's method that a sync decorator wraps.
            answers.append(await job.aremember("c", lambda: self.server.acall("c")))

        answers = []
        run_due(handler=handler)
        Queue().enqueue(None)
        run_due(handler=async_handler)
        self.assertEqual(answers, ["A", "B", "C"])
        self.assert_saved("a", "b", "c")

    def test_result_of_a_step_with_the_same_name_is_used(self):
        def handler(job):
            next(methods)(job, "a", self.server.call, "a")
            self.server.call("b")

        methods = iter([Job.step, Job.remember])
        self.server.failures["b"] = 1
        run_due(handler=handler)
        self.assert_outcome("done", a=1, b=2)

    def test_failed_call_can_be_tried_again_in_the_same_run(self):
        def handler(job):
            with suppress(ConnectionError):
                self.pay(job, "a")
            self.pay(job, "a")

        self.server.failures["a"] = 1
        self.assertEqual(run_due(handler=handler).succeeded, 1)
        self.assert_outcome("done", a=2)
        self.assertFalse(Attempt.objects.exists())

    def test_saved_call_resets_the_attempts(self):
        def handler(job):
            for name in "abcd":
                self.pay(job, name)

        # A message that the job hasn't asked for yet is not a step that it has missed.
        with self.captureOnCommitCallbacks(execute=True):
            send(self.job, "early")
        self.assert_saved("early")
        self.server.failures.update("abcd")
        run_due(handler=handler)
        self.assert_outcome("done", a=2, b=2, c=2, d=2)

    def test_names_that_differ_in_each_run_use_up_the_attempts(self):
        def handler(job):
            if (number := next(numbers)) < 10:
                job.remember(str(number), self.server.call, "a")
            raise ValueError

        numbers = itertools.count()
        run_due(handler=handler)
        self.assert_outcome("dead", a=3)

    def test_run_interrupted_interrupts_after_each_call(self):
        def handler(job):
            runs.append(job.id)
            self.pay(job, "a")
            self.pay(job, "b")

        runs = []
        run_interrupted(handler=handler)
        self.assert_outcome("done", a=1, b=1)
        self.assertEqual(len(runs), 3)

    def test_run_interrupted_repeats_no_concurrent_or_enclosing_call(self):
        async def outer(job):
            await self.server.acall("b")
            return await self.apay(job, "c")

        async def handler(job):
            runs.append(job.id)
            async with asyncio.TaskGroup() as group:
                group.create_task(self.apay(job, "a"))
                group.create_task(job.aremember("b", outer, job))

        runs = []
        run_interrupted(handler=handler)
        self.assert_outcome("done", a=1, b=1, c=1)
        self.assertGreater(len(runs), 1)


@override_settings(NOBROKER=RETRY_AT_ONCE)
class MistakeTests(Calls, TestCase):
    def assert_refused(self, handler, message, **calls):
        run_due(handler=handler)
        self.assert_outcome("dead", **calls)
        job = fresh(self.job)
        self.assertIn("StepError", job.error_class)
        self.assertIn(message, job.last_error)

    def test_result_in_place_of_a_function_is_refused(self):
        def handler(job):
            job.remember("a", self.server.call("a"))

        self.assert_refused(handler, "job.remember(name, function, *args)", a=1)

    def test_coroutine_in_place_of_a_function_is_refused(self):
        async def handler(job):
            await job.aremember("a", self.server.acall("a"))

        self.assert_refused(handler, "requires a function")

    def test_error_for_a_pydantic_result_names_model_dump(self):
        class Answer:
            def model_dump(self):
                pass

        def handler(job):
            job.remember("a", lambda: self.server.call("a") and Answer())

        self.assert_refused(handler, 'model_dump(mode="json")', a=1)

    def test_call_in_a_transaction_is_refused(self):
        def handler(job):
            with transaction.atomic():
                self.pay(job, "a")

        self.assert_refused(handler, "inside atomic()")

    def test_name_that_is_used_twice_is_refused(self):
        def handler(job):
            self.pay(job, "a")
            self.pay(job, "a")

        self.assert_refused(handler, "used twice", a=1)


@override_settings(NOBROKER=RETRY_AT_ONCE)
class WorkerTests(Calls, TransactionTestCase):
    def work(self, handler):
        self.worker = worker(handler, concurrency=2)
        return run(self.worker)

    async def after_calls(self, names, error):
        await self.server.await_calls(*names)
        raise error

    def release_when_awaited(self, *names):
        """Hold these calls until the job has begun to wait for its calls."""

        async def wait_for_calls(checkpoints, *args):
            self.server.release(*names)
            await original(checkpoints, *args)

        original = remembered.RememberedCalls.wait_for_calls
        self.server.hold(*names)
        self.enterContext(
            mock.patch.object(remembered.RememberedCalls, "wait_for_calls", wait_for_calls)
        )

    def test_async_calls_run_at_once_outside_any_transaction(self):
        async def ask(name):
            in_transaction.append(await sync_to_async(lambda: connection.in_atomic_block)())
            return await self.server.acall(name)

        async def handler(job):
            calls = asyncio.gather(*(job.aremember(name, ask, name) for name in "abc"))
            await self.server.await_calls(*"abc")
            self.server.release(*"abc")
            answers.extend(await calls)

        in_transaction = []
        answers = []
        self.server.hold(*"abc")
        self.work(handler)
        self.assert_outcome("done", a=1, b=1, c=1)
        self.assertEqual((answers, in_transaction), (["A", "B", "C"], [False] * 3))

    def test_sync_function_is_saved_before_the_next_one_is_called(self):
        def ask(name):
            seen.append((Step.objects.count(), connection.in_atomic_block))
            return self.server.call(name)

        async def handler(job):
            await asyncio.gather(*(job.aremember(name, ask, name) for name in "abc"))

        seen = []
        self.work(handler)
        self.assert_outcome("done", a=1, b=1, c=1)
        self.assertEqual(seen, [(0, False), (1, False), (2, False)])

    def assert_error_waits_for_calls(self, error):
        async def handler(job):
            calls = [self.apay(job, "a")]
            if errors:
                calls.append(self.after_calls("a", errors.pop()))
            await asyncio.gather(*calls)

        errors = [error]
        self.release_when_awaited("a")
        self.work(handler)
        self.assert_outcome("done", a=1)

    def test_failure_waits_for_calls(self):
        self.assert_error_waits_for_calls(ValueError())

    def test_snooze_waits_for_calls(self):
        self.assert_error_waits_for_calls(Snooze(0))

    def test_sleep_in_a_task_group_waits_for_calls(self):
        async def handler(job):
            async with asyncio.TaskGroup() as group:
                group.create_task(self.apay(job, "a"))
                await self.server.await_calls("a")
                group.create_task(job.asleep("wait", HOUR))

        self.release_when_awaited("a")
        self.work(handler)
        self.assert_outcome("ready", a=1)
        self.assert_saved("a", "wait")

    def test_no_call_begins_after_a_failure(self):
        async def in_sequence(job):
            await self.apay(job, "a")
            try:
                await self.apay(job, "b")
            finally:
                self.server.release("c")

        async def handler(job):
            failure = self.after_calls("ac", Reject())
            await asyncio.gather(in_sequence(job), self.apay(job, "c"), failure)

        # This call keeps the attempt open until the other has been refused.
        self.server.hold("c")
        self.release_when_awaited("a")
        self.work(handler)
        self.assert_outcome("dead", a=1, c=1)
        self.assert_saved("a", "c")

    @tag("lengthy")
    def test_each_run_makes_a_call_if_the_worker_always_reaches_its_limit_first(self):
        def handler(job):
            self.worker._latest_run.context.stop_at_limit()
            self.pay(job, "a")
            self.pay(job, "b")

        self.work(handler)
        self.assert_outcome("ready", a=1)
        self.work(handler)
        self.assert_outcome("done", a=1, b=1)

    @tag("lengthy")
    def test_stop_saves_calls_under_way_and_begins_no_other(self):
        async def handler(job):
            async with asyncio.TaskGroup() as group:
                group.create_task(self.apay(job, "a"))
                await self.server.await_calls("a")
                self.worker.stop()
                await asyncio.to_thread(eventually, lambda: job.stopping)
                group.create_task(self.apay(job, "b"))

        self.release_when_awaited("a")
        self.work(handler)
        self.assert_outcome("ready", a=1)
        self.assert_saved("a")
        self.assertFalse(Attempt.objects.exists())

    @tag("lengthy")
    def test_stop_during_a_sync_call_suspends_before_the_next(self):
        def ask_and_stop(job):
            self.worker.stop()
            eventually(lambda: job.stopping)
            return self.server.call("a")

        def handler(job):
            job.remember("a", ask_and_stop, job)
            self.pay(job, "b")

        self.work(handler)
        self.assert_outcome("ready", a=1)
        self.work(handler)
        self.assert_outcome("done", a=1, b=1)

    def test_no_call_begins_after_the_job_is_cancelled(self):
        def handler(job):
            self.pay(job, "a")
            # By somebody else: a job that cancels itself and then stops is dead.
            Context().run(Queue().cancel, id=job.id)
            self.pay(job, "b")

        self.work(handler)
        self.assert_outcome("cancelled", a=1)

    def test_no_call_begins_after_the_lease_is_lost(self):
        [job] = Queue().lease()
        self.assertEqual(self.pay(job, "a"), "A")
        Job.objects.update(fence=job.fence + 1)
        with self.assertRaises(LeaseLost):
            self.pay(job, "b")
        self.assert_outcome("leased", a=1)

    def assert_call_ends_with_attempt(self, end, state):
        async def ask():
            try:
                await self.server.acall("a")
            except asyncio.CancelledError:
                states.append((await Job.objects.aget()).state)
                raise

        @policy(timeout=HOUR)
        async def handler(job):
            tasks.append(asyncio.create_task(job.aremember("a", ask)))
            await self.server.await_calls("a")
            end(job)

        states = []
        tasks = []
        self.server.hold("a")
        with mock.patch.object(asyncio_tasks, "CLEANUP_WAIT", DEADLINE):
            self.work(handler)
        self.assert_outcome(state, a=1)
        self.assertEqual(states, ["leased"])

    def test_call_is_cancelled_when_the_handler_returns(self):
        self.assert_call_ends_with_attempt(lambda job: None, "done")

    def test_call_is_cancelled_after_the_last_wait(self):
        with mock.patch.object(remembered, "LAST_WAIT", 0):
            self.assert_call_ends_with_attempt(mock.Mock(side_effect=Reject), "dead")

    def test_call_is_cancelled_before_the_time_limit(self):
        with mock.patch.object(asyncio_tasks, "LIMIT_MARGIN", HOUR):
            self.assert_call_ends_with_attempt(mock.Mock(side_effect=Reject), "dead")

    def test_time_limit_during_the_last_wait_keeps_the_handlers_error(self):
        def reject(job):
            asyncio.get_running_loop().call_soon(reach_limit, job)
            raise Reject

        self.assert_call_ends_with_attempt(reject, "dead")
        self.assertIn("Reject", fresh(self.job).error_class)

    def test_result_is_kept_if_its_task_is_cancelled_before_the_save(self):
        async def ask():
            answer = await self.server.acall("a")
            # The save has to wait behind this.
            tasks.append(asyncio.ensure_future(sync_to_async(cancelled.wait)(DEADLINE)))
            await asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            return answer

        async def handler(job):
            await asyncio.wait([asyncio.create_task(job.aremember("a", ask))])
            cancelled.set()
            answers.append(await self.apay(job, "a"))

        tasks = []
        answers = []
        cancelled = threading.Event()
        self.work(handler)
        self.assert_outcome("done", a=1)
        self.assertEqual(answers, ["A"])
        self.assertFalse(Attempt.objects.exists())


@override_settings(NOBROKER={"MAX_ATTEMPTS": 1})
class SaveTests(Calls, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(remembered, "RETRY_PAUSE", 0))

    def test_save_is_retried_after_a_connection_error(self):
        def fail_twice(*args):
            save(*args)
            if errors:
                raise errors.pop()

        save = steps.save
        errors = [OperationalError(), OperationalError()]
        with mock.patch.object(steps, "save", fail_twice):
            work(lambda job: self.pay(job, "a"))
        self.assert_outcome("done", a=1)
        self.assert_saved("a")

    def test_save_is_given_up_after_the_length_of_a_lease(self):
        [job] = Queue().lease()
        clock = itertools.count(step=job.checkpoints.lease_seconds / 2)
        with (
            mock.patch.object(remembered, "monotonic", lambda: next(clock)),
            mock.patch.object(steps, "save", side_effect=OperationalError) as save,
            self.assertRaises(OperationalError),
        ):
            self.pay(job, "a")
        self.assertEqual(save.call_count, 2)

    @tag("locks")
    @skipIf(connection.vendor == "sqlite", "needs a server")
    def test_session_that_ends_during_the_call_is_replaced(self):
        def ask():
            connection.connection.close()
            return self.server.call("a")

        work(lambda job: job.remember("a", ask))
        self.assert_outcome("done", a=1)
        self.assert_saved("a")
