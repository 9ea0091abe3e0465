"""The finished app of the guide to webhooks. Its endpoints ignore a repeated `webhook-id`."""

import json
from functools import partial
from unittest import mock

import httpx
from webhooks.models import Endpoint
from webhooks.tasks import publish, replay

from tests.docs.bad_day.service import service
from tests.docs.bad_day.story import Story


def answer(request):
    path = request.url.path
    if path.startswith("/status/"):
        service.requests.append((path,))
        return httpx.Response(int(path.removeprefix("/status/")))
    service(path, json.loads(request.content), idempotency_key=request.headers["webhook-id"])
    return httpx.Response(200)


def mock_endpoints():
    client = partial(httpx.AsyncClient, transport=httpx.MockTransport(answer))
    return mock.patch("httpx.AsyncClient", client)


class Webhooks(Story):
    def setUp(self):
        super().setUp()
        self.enterContext(mock_endpoints())
        self.endpoint = self.user("ann").endpoint_set.create(url="http://127.0.0.1/ann")
        publish(self.endpoint, 1)
        publish(self.endpoint, 2)

    def assert_delivered(self, path="/ann", *, requests=2):
        self.assertEqual(service.ledger, [(path, 1), (path, 2)])
        self.assertEqual(len(service.requests), requests)

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assert_delivered()

    def test_lost_answer_repeats_the_same_id(self):
        service.lose_answer()
        self.settle()
        self.assert_delivered(requests=3)

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assert_delivered()

    def test_replica_lags_during_a_replay(self):
        with self.lagging_replica():
            replay(self.endpoint)
        self.settle()
        self.assert_delivered()

    def test_url_changes_during_an_outage(self):
        service.refuse(ConnectionError())
        self.work()
        service.refuse(None)
        Endpoint.objects.update(url="http://127.0.0.1/new")
        self.settle()
        self.assert_delivered("/new", requests=3)

    def test_customer_is_deleted(self):
        self.endpoint.customer.delete()
        self.settle()
        self.assertEqual(service.requests, [])

    def test_endpoint_is_gone_and_then_replayed_twice(self):
        Endpoint.objects.update(url="http://127.0.0.1/status/410")
        self.settle()
        self.assertEqual(len(service.requests), 1)
        Endpoint.objects.update(url=self.endpoint.url)
        replay(self.endpoint)
        replay(self.endpoint)
        self.settle()
        self.assert_delivered(requests=3)
