"""Long polls and disconnects, through Django's own ASGI handler and under WSGI."""

import asyncio
import json
import socket
import threading
from unittest import mock

from asgiref.testing import ApplicationCommunicator
from django.core.handlers.asgi import ASGIHandler
from django.db import connection
from django.db.backends.signals import connection_created
from django.test import TestCase, TransactionTestCase, modify_settings, tag

from django_nobroker import Job, transitions
from django_nobroker.api import long_polls
from tests.support import DEADLINE

from .base import APIMixin


class WSGITests(APIMixin, TestCase):
    def test_long_poll_returns_a_job_that_arrives(self):
        with mock.patch.object(long_polls, "time", sleep=lambda seconds: self.queue.enqueue("new")):
            self.assertEqual(self.claim(wait="20s")["payload"], "new")

    def test_wait_is_limited(self):
        with mock.patch.object(long_polls, "MAX_WAIT", 0.01):
            self.claim(204, wait="1000h")

    def test_disconnect_under_gunicorn_costs_no_attempt(self):
        server, client = socket.socketpair()

        def sleep(seconds):
            client.close()
            self.queue.enqueue("new")

        with server, mock.patch.object(long_polls, "time", sleep=sleep):
            body = {"queue": "images", "wait": 20}
            self.post("claim", body, status=204, **{"gunicorn.socket": server})
        self.assertEqual(self.claim()["attempt"], 1)

    def test_disconnect_while_queued_in_gunicorn_costs_no_attempt(self):
        self.enqueue(max_attempts=1)
        server, client = socket.socketpair()
        client.close()
        with server:
            self.post("claim", {"queue": "images"}, status=204, **{"gunicorn.socket": server})
        self.assertEqual(self.claim()["attempt"], 1)


class PoolTests(APIMixin, TransactionTestCase):
    def test_waiting_claim_returns_its_connection(self):
        def sleep(seconds):
            self.assertIsNone(connection.connection)
            self.queue.enqueue("new")

        self.enterContext(mock.patch.object(long_polls.sql, "pool_size", return_value=4))
        with mock.patch.object(long_polls, "time", sleep=sleep):
            self.assertEqual(self.claim(wait=30)["payload"], "new")


@modify_settings(MIDDLEWARE={"append": "django.contrib.auth.middleware.LoginRequiredMiddleware"})
class ASGITests(APIMixin, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True))
        self.application = ASGIHandler()

    def tearDown(self):
        # Wait for the polling thread to disconnect.
        long_polls._poller.submit(int).result()

    async def start_claim(self, token=b"all", wait=30):
        headers = [(b"authorization", b"Bearer " + token), (b"host", b"testserver")]
        scope = {"type": "http", "method": "POST", "path": "/jobs/v1/claim", "headers": headers}
        claim = ApplicationCommunicator(self.application, scope)
        body = json.dumps({"queue": "images", "wait": wait}).encode()
        await claim.send_input({"type": "http.request", "body": body})
        return claim

    async def answer(self, claim, status=200):
        self.assertEqual((await claim.receive_output(DEADLINE))["status"], status)
        body = (await claim.receive_output(DEADLINE))["body"]
        await claim.wait(DEADLINE)
        return json.loads(body or "null")

    async def until(self, condition):
        async with asyncio.timeout(DEADLINE):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def test_wrong_token_is_refused(self):
        await self.answer(await self.start_claim(b"wrong"), 401)

    async def test_long_poll_times_out_with_204(self):
        await self.answer(await self.start_claim(wait=0.05), 204)

    @tag("exhaustive", "locks")
    async def test_200_claims_share_five_connections(self):
        opened, counts = set(), []

        def count(connection, **kwargs):
            opened.add(connection)
            counts.append(sum(one.connection is not None for one in list(opened)))

        await Job.objects.acount()
        connection_created.connect(count)
        self.addCleanup(connection_created.disconnect, count)
        self.enterContext(mock.patch.object(long_polls, "MAX_WAIT", 600))
        claims = [await self.start_claim(wait=600) for _ in range(200)]
        await self.until(lambda: len(long_polls._waiting) == 200)
        jobs = await self.queue.aenqueue_many(range(200))
        ids = [(await self.answer(claim))["id"] for claim in claims]
        self.assertCountEqual(ids, [job.id for job in jobs])
        self.assertLessEqual(max(counts), 5)
        await self.until(lambda: all(one.connection is None for one in opened))

    async def test_disconnect_while_waiting_leases_nothing(self):
        claim = await self.start_claim()
        await self.until(lambda: long_polls._waiting)
        await claim.send_input({"type": "http.disconnect"})
        await claim.wait(DEADLINE)
        await self.queue.aenqueue("new")
        self.assertEqual((await self.answer(await self.start_claim()))["attempt"], 1)

    async def test_disconnect_while_leasing_releases_the_job(self):
        leased, proceed, lease = threading.Event(), threading.Event(), transitions.lease

        def slow_lease(*args):
            jobs = lease(*args)
            leased.set()
            proceed.wait(DEADLINE)
            return jobs

        await self.queue.aenqueue("new")
        with mock.patch.object(transitions, "lease", slow_lease):
            claim = await self.start_claim()
            await self.until(leased.is_set)
            await claim.send_input({"type": "http.disconnect"})
            await self.until(lambda: any(task.cancelling() for task in asyncio.all_tasks()))
            proceed.set()
            await claim.wait(DEADLINE)
        job = await Job.objects.aget()
        self.assertEqual((job.state, job.attempts, job.fence), ("ready", 0, 2))
