"""The HTTP worker and the consumer, when an `ack` or its answer is lost."""

import asyncio
import io
import os
import runpy
from contextlib import suppress
from pathlib import Path
from unittest import mock

from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import OperationalError
from shop import consumer

from django_nobroker import Job, Queue
from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story

from .elsewhere import expire_leases


class Idle(Exception):
    """Ends a program when it would wait for the next job."""


class HttpWorker(Story):
    """Each `ack` passes the service, which can lose it or its answer."""

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(os.environ, JOBS_URL="http://testserver/jobs"))
        self.enterContext(mock.patch("urllib.request.urlopen", self.urlopen))
        self.enterContext(mock.patch("signal.signal"))
        self.file = Path(settings.MEDIA_ROOT, "cat.jpg")
        self.file.write_text("meow")
        Queue("images", max_attempts=2).enqueue({"path": str(self.file)})
        # The kind of request that is lost on its way to the server.
        self.lost_route = None

    def urlopen(self, request, timeout):
        route = request.selector.rpartition("/")[2]
        if route == "claim" and not Job.objects.due().exists():
            raise Idle
        if route == self.lost_route:
            raise TimeoutError
        response = self.client.post(
            request.selector, request.data, "application/json", headers=request.headers
        )
        self.assertEqual(response.status_code, 200, response.content)
        if route == "ack":
            service("ack")
        answer = io.BytesIO(response.content)
        answer.status = response.status_code
        return answer

    def start(self):
        # This resets the server, whose claim to the database an earlier story has rolled back.
        with self.settings(NOBROKER=settings.NOBROKER), suppress(Idle):
            runpy.run_module("worker", run_name="__main__")

    def assert_copied(self, *, attempts):
        job = Job.objects.get()
        copy = Path(f"{self.file}.bak").read_text()
        self.assertEqual((job.state, job.attempts, copy), ("done", attempts, "meow"))

    def test_answer_to_the_ack_is_lost(self):
        service.lose_answer()
        self.assertRaises(TimeoutError, self.start)
        expire_leases()
        self.start()
        self.assert_copied(attempts=1)

    def test_ack_is_lost(self):
        self.lost_route = "ack"
        self.assertRaises(TimeoutError, self.start)
        self.lost_route = None
        expire_leases()
        self.start()
        self.assert_copied(attempts=2)


class Consumer(Story):
    def setUp(self):
        super().setUp()
        Queue("webhooks").enqueue_many([1, 2])
        loop = mock.Mock(Event=asyncio.Event, wait_for=asyncio.wait_for, sleep=self.sleep)
        self.enterContext(mock.patch.object(consumer, "asyncio", loop))

    async def sleep(self, seconds):
        if not await Job.objects.filter(state__in=["ready", "leased"]).aexists():
            raise Idle

    def consume(self, send):
        self.assertRaises(Idle, async_to_sync(consumer.consume), send)
        return [*Job.objects.order_by("pk").values_list("state", flat=True)]

    def test_answer_to_the_ack_is_lost(self):
        errors = [OperationalError()]
        ack = Queue.aack

        async def lose_answer(queue, job):
            await ack(queue, job)
            if errors:
                raise errors.pop()

        async def send(payload):
            service(payload)

        with mock.patch.object(Queue, "aack", lose_answer):
            self.assertEqual(self.consume(send), ["done", "done"])
        self.assertEqual(service.ledger, [(1,), (2,)])

    def test_job_is_cancelled_while_it_is_sent(self):
        async def send(payload):
            await Job.objects.filter(state="leased", pk=first).acancel()

        first = Job.objects.earliest("pk").pk
        self.assertEqual(self.consume(send), ["cancelled", "done"])
