"""The async methods of Queue."""

import asyncio
import inspect
import json
import random
import socket
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from unittest import mock

from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, connections
from django.test import SimpleTestCase, TestCase, TransactionTestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, LeaseLost, Limit, Queue, QueueError
from django_nobroker.transitions import settle
from tests.docs.pages import DOCS
from tests.support.processes import alone, spawn
from tests.support.work import DEADLINE, work


def rows():
    return set(Job.objects.values_list("state", "attempts"))


def run(coroutine):
    """Run an asyncio program, and wait for asgiref's thread, which outlives it."""
    try:
        return asyncio.run(coroutine)
    finally:
        asyncio.run(sync_to_async(connections.close_all)())


@tag("exhaustive")
class FormTests(SimpleTestCase):
    async def test_every_method_has_an_async_form_that_calls_it(self):
        for name, method in inspect.getmembers(Queue, inspect.isfunction):
            if name.startswith("_") or inspect.iscoroutinefunction(method):
                continue
            with self.subTest(name), mock.patch.object(queue := Queue(), name) as mocked:
                form = getattr(Queue, f"a{name}")
                self.assertTrue(inspect.iscoroutinefunction(form))
                self.assertEqual(form.__qualname__, f"Queue.a{name}")
                self.assertEqual(inspect.signature(form), inspect.signature(method))
                self.assertIs(await form(queue, 1, key=2), mocked.return_value)
                mocked.assert_called_once_with(1, key=2)


class Wrapping(Queue):
    def enqueue(self, payload):
        return super().enqueue([payload])


class SubclassTests(TestCase):
    async def test_sync_override_applies(self):
        self.assertEqual((await Wrapping().aenqueue(1)).payload, [1])

    async def test_override_of_both_forms_applies_once(self):
        class Both:
            def enqueue(self, payload):
                return super().enqueue({"a": payload})

            async def aenqueue(self, payload):
                return await super().aenqueue({"a": payload})

        for base, payload in ((Queue, {"a": 1}), (Wrapping, [{"a": 1}])):
            queue = type("Own", (Both, base), {})()
            self.assertEqual((await queue.aenqueue(1)).payload, payload)

    def test_sync_override_may_call_the_async_override(self):
        class Own(Queue):
            def enqueue(self, payload):
                assert payload == 1, "called again"
                return async_to_sync(self.aenqueue)(payload)

            async def aenqueue(self, payload):
                return await super().aenqueue([payload])

        self.assertEqual(Own().enqueue(1).payload, [1])

    async def test_own_alease_may_have_another_signature(self):
        class Own(Queue):
            async def alease(self):
                return (await sync_to_async(self.lease)())[0].payload

        await Own().aenqueue_many([1, 2])
        self.assertEqual(await Own().alease(), 1)
        self.assertEqual((await Own().alease_one()).payload, 2)


class CallTests(TestCase):
    async def test_errors_are_those_of_the_sync_method(self):
        with self.assertRaisesMessage(QueueError, "count"):
            await Queue().alease(0)
        with self.assertRaises(LeaseLost):
            await Queue().aack(await Queue().aenqueue(1))

    def test_alease_sends_no_extra_statement(self):
        Queue().enqueue_many(range(3))
        Queue().lease()
        with CaptureQueriesContext(connection) as sent:
            Queue().lease()
        with self.assertNumQueries(len(sent)):
            async_to_sync(Queue().alease)()

    async def test_consumer_of_the_manual_settles_jobs(self):
        exec((DOCS / "how-to/workers/consumer.py").read_text("utf-8"), names := {})
        names["asyncio"] = mock.Mock(
            Event=asyncio.Event, wait_for=asyncio.wait_for, **{"sleep.side_effect": EOFError}
        )
        names["TIME_LIMIT"] = 0.01

        def send(payload):
            sent = asyncio.Future()
            if payload == "succeeds":
                sent.set_result(None)
            elif payload == "fails":
                sent.set_exception(ValueError())
            return sent

        queue = Queue("webhooks", max_attempts=1)
        await queue.aenqueue_many(["hangs", "fails", "succeeds"])
        with self.assertRaises(EOFError), self.assertLogs("django_nobroker"):
            await names["consume"](send)
        self.assertEqual([job.state for job in await queue.alist_jobs()], ["dead", "dead", "done"])


class Held(Queue):
    """A queue whose lease() waits before it returns."""

    def __init__(self):
        super().__init__(max_attempts=1)
        self.has_leased, self.may_return = threading.Event(), threading.Event()

    def lease(self, *args, **kwargs):
        jobs = super().lease(*args, **kwargs)
        assert jobs
        self.has_leased.set()
        self.may_return.wait(DEADLINE)
        return jobs


@tag("locks")
class CancellationTests(TransactionTestCase):
    def setUp(self):
        self.queue = Held()
        self.addCleanup(self.queue.may_return.set)

    async def start(self, leasing):
        task = asyncio.create_task(leasing)
        self.assertTrue(await asyncio.to_thread(self.queue.has_leased.wait, DEADLINE))
        return task

    async def cancel(self, leasing):
        task = await self.start(leasing)
        task.cancel()
        self.queue.may_return.set()
        with self.assertRaises(asyncio.CancelledError):
            await task

    def test_cancelled_alease_puts_its_jobs_back(self):
        self.queue.enqueue_many(range(3), limit=Limit(3, key="k"))
        run(self.cancel(self.queue.alease(3)))
        self.assertEqual(rows(), {("ready", 0)})
        self.assertEqual(len(Queue().lease(3)), 3)

    def test_cancelled_alease_one_puts_its_job_back(self):
        self.queue.enqueue(1)
        async_to_sync(self.cancel)(self.queue.alease_one())
        self.assertEqual(rows(), {("ready", 0)})

    def test_jobs_are_put_back_after_the_loop_has_closed(self):
        async def leave():
            task = await self.start(self.queue.alease())
            while task.cancel():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        self.queue.enqueue(1)
        asyncio.run(leave())
        self.queue.may_return.set()
        self.assertEqual(run(sync_to_async(rows)()), {("ready", 0)})

    def test_cancellation_propagates_if_the_jobs_cannot_be_put_back(self):
        job = self.queue.enqueue(1)
        with (
            mock.patch.object(settle, "apply", side_effect=OperationalError("gone")),
            self.assertLogs("django_nobroker") as logs,
        ):
            run(self.cancel(self.queue.alease()))
        self.assertIn(f"jobs [{job.pk}] back in queue default", logs.output[0])
        self.assertEqual(rows(), {("leased", 1)})

    @tag("exhaustive")
    def test_random_cancellations_lose_no_job(self):
        queue, acked = Queue(max_attempts=1, visibility_timeout=600), []
        queue.enqueue_many(range(2000))
        chance = random.Random(1)

        async def consume():
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(chance.choice([None, chance.random() ** 3 / 10])):
                        jobs = await queue.alease(3)
                    if not jobs:
                        return
                    for job in jobs:
                        await queue.aack(job)
                        acked.append(job.payload)

        async def drain():
            await asyncio.gather(*(consume() for _ in range(20)))

        run(drain())
        self.assertEqual(sorted(acked), list(range(2000)))
        self.assertEqual(rows(), {("done", 1)})


class ProgramTests(TransactionTestCase):
    def test_async_with_closes_the_connection(self):
        is_open = sync_to_async(lambda: connection.connection is not None)

        async def count():
            async with Queue() as queue:
                await queue.astats()
                self.assertTrue(await is_open())
            self.assertFalse(await is_open())

        run(count())

    @tag("lengthy")
    def test_async_job_consumes_another_queue(self):
        async def handler(job):
            async with Queue("other") as queue:
                await queue.aack(await queue.alease_one())

        Queue().enqueue(1)
        Queue("other").enqueue(2)
        work(handler)
        self.assertEqual(rows(), {("done", 1)})

    @alone
    def test_async_view_consumes_under_uvicorn(self):
        Queue().enqueue("a")
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        site, fd = "tests.support.async_site:application", listener.fileno()
        arguments = ("-Wignore", "-m", "uvicorn", "--factory", site, "--fd", fd)
        self.addCleanup(self.enterContext(spawn(*arguments, pass_fds=[fd])).kill)
        with closing(HTTPConnection(*listener.getsockname(), timeout=DEADLINE)) as client:
            client.request("GET", "/")
            self.assertEqual(json.load(client.getresponse()), {"payload": "a", "done": 1})
