"""ping and inspect, which answer from the tables."""

import json
from datetime import UTC, datetime
from functools import partial

from django.db import connections
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job
from django_nobroker.celery import control
from django_nobroker.celery.records import DAY, Kind, Records
from django_nobroker.models import WorkerProcess

from .base import BridgeMixin

LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)


def add_worker(identity, host="one", queues="*", has_tasks=True, **columns):
    if has_tasks:
        Records(Kind.WORKER, identity).put({"tasks": []}, DAY)
    return WorkerProcess.objects.create(identity=identity, host=host, queues=queues, **columns)


class InspectTests(BridgeMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.inspect = self.app.control.inspect

    def test_nobody_answers_without_a_live_worker(self):
        add_worker("gone", heartbeat_at=LONG_AGO)
        add_worker("http:client", has_tasks=False)
        self.assertEqual((self.app.control.ping(), self.inspect().active()), ([], None))

    def test_processes_of_one_host_and_name_are_one_node(self):
        add_worker("a", pid=1)
        add_worker("b", pid=2)
        add_worker("c", name="mail")
        pong = {"ok": "pong"}
        self.assertEqual(self.inspect().ping(), {"celery@one": pong, "mail@one": pong})
        pool = self.inspect().stats()["celery@one"]["pool"]
        self.assertEqual((pool["processes"], pool["max-concurrency"]), ([1, 2], 2))

    def test_name_may_have_celerys_placeholders(self):
        add_worker("a", host="one.example.com", name="mail@%n")
        add_worker("b", name="100%sure")
        self.assertCountEqual(self.inspect().ping(), ["mail@one", "100%sure@one"])

    def test_destination_pattern_and_limit_select_nodes(self):
        add_worker("a")
        add_worker("b", host="two")
        self.assertEqual([*self.inspect(["celery@two"]).ping()], ["celery@two"])
        self.assertEqual([*self.inspect(pattern="*two", matcher="glob").ping()], ["celery@two"])
        self.assertEqual(len(self.app.control.ping(limit=1)), 1)
        self.assertEqual(len(self.app.control.ping()), 2)

    def test_jobs_are_active_reserved_or_scheduled(self):
        add_worker("a")
        add_worker("b", host="two")
        first, second = (self.task("echo").delay(n) for n in (1, 2))
        Job.objects.update(state="leased", leased_by="a", lease_expires_at=LONG_AGO)
        later = self.task("echo").apply_async([3], countdown=3600)
        inspect = self.inspect()
        [active], [reserved] = inspect.active()["celery@one"], inspect.reserved()["celery@one"]
        self.assertEqual((active["id"], active["args"], reserved["id"]), (first.id, [1], second.id))
        self.assertEqual(inspect.active(safe=True)["celery@one"][0]["args"], "(1,)")
        self.assertEqual(inspect.query_task(first.id)["celery@one"][first.id][0], "active")
        scheduled = inspect.scheduled()
        self.assertEqual([one["request"]["id"] for one in scheduled["celery@one"]], [later.id])
        self.assertEqual(scheduled["celery@two"], [])

    @tag("lengthy")
    def test_revoke_with_a_destination_is_honored_or_refused(self):
        add_worker("a")
        add_worker("b", host="two")
        running, waiting = (self.task("echo").delay(n) for n in (1, 2))
        jobs = Job.objects.about(f"celery:{running.id}")
        jobs.update(state="leased", leased_by="a", lease_expires_at=LONG_AGO)
        revoke = partial(self.app.control.revoke, terminate=True)
        for ids, options in [
            (running.id, {"destination": ["celery@two"]}),
            (waiting.id, {"pattern": "*one", "matcher": "glob"}),
            ([running.id, waiting.id], {"destination": ["celery@one"]}),
        ]:
            with self.subTest(options), self.assertRaisesMessage(NotImplementedError, "Omit the"):
                revoke(ids, **options)
        self.assertEqual(self.inspect().revoked()["celery@one"], [])
        revoke(running.id, destination=["celery@one"])
        revoke(waiting.id, destination=["celery@one", "celery@two"])
        self.assertEqual(Job.objects.filter(state="cancelled").count(), 2)

    def test_active_queues_follow_the_workers_options(self):
        self.configure(task_routes={"echo": "mail", "flaky": "slow"})
        add_worker("a", queues="*, !slow")
        add_worker("b", host="two", queues="slow, other")
        control.describe_worker(self.app, "a")
        found = self.app.control.inspect().active_queues()
        names = {node: [queue["name"] for queue in queues] for node, queues in found.items()}
        self.assertEqual(names, {"celery@one": ["celery", "mail"], "celery@two": ["other", "slow"]})

    def test_active_queues_are_those_that_match_a_pattern(self):
        self.configure(task_routes={"echo": "org-1", "flaky": "org-test"})
        add_worker("a", queues="org-*, !*-test")
        control.describe_worker(self.app, "a")
        [queues] = self.app.control.inspect().active_queues().values()
        self.assertEqual([queue["name"] for queue in queues], ["org-1"])

    def test_registered_tasks_are_those_of_the_worker(self):
        add_worker("a")
        control.describe_worker(self.app, "a")
        self.configure(imports=[f"{__package__}.needs_library"])
        tasks = self.app.control.inspect().registered()["celery@one"]
        self.assertIn("limited [rate_limit=2/h]", tasks)

    def test_any_declaration_gives_the_length_but_publishing_does_not_count(self):
        with CaptureQueriesContext(connections["default"]) as queries:
            self.task("echo").apply_async([1], exchange="celery", routing_key="celery")
        self.assertNotIn("COUNT(", str(queries.captured_queries))
        with self.app.connection() as connection:
            channel = connection.default_channel
            self.assertEqual(channel.queue_declare("celery", durable=True).message_count, 1)
            queue = self.app.amqp.queues["celery"](channel)
            self.assertEqual(queue.queue_declare().message_count, 1)

    def test_messages_can_be_read_by_position(self):
        for n in range(3):
            self.task("echo").delay(n)
        with self.app.connection() as connection:
            client = connection.default_channel.client
            raw = client.lrange("celery", 0, -1)
            found = [client.lindex("celery", index) for index in range(-4, 4)]
            self.assertEqual(found, [None, *raw, *raw, None])
            self.assertEqual(client.lrange("celery", -9, -2), raw[:2])
            self.assertEqual([client.lpos("celery", one) for one in (raw[2], "x")], [2, None])
            self.assertEqual(client.exists("celery", "empty"), 1)

    def test_waiting_messages_can_be_read_as_from_redis(self):
        ids = [self.task("echo").delay(n).id for n in range(3)]
        with self.app.connection() as connection:
            raw = connection.default_channel.client.lrange("celery", 0, -1)
        self.assertEqual([json.loads(one)["headers"]["id"] for one in raw], ids[::-1])
