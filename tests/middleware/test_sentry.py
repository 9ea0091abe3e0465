"""What Sentry gets, with the real package and a local server in its place."""

import io
import pickle
import sys
from types import SimpleNamespace
from unittest import mock, skipUnless

import sentry_sdk
from django.core.management import call_command
from django.test import TransactionTestCase

from django_nobroker import Queue, Snooze
from django_nobroker.integrations import telemetry
from django_nobroker.tasks import SUPPORTED
from tests.support.alerts import SECRET, leaking_handler, leaking_task
from tests.support.rows import HOUR, alter, expire
from tests.support.sentry import events, server
from tests.support.tasks import drain
from tests.support.work import states, work

if SUPPORTED:
    from tests import task_samples as samples


def attempts(items):
    """Return each attempt: its trace, its name and operation, whether it is an error, its data."""
    found = []
    for head, item in items:
        if head["type"] == "transaction":
            # Up to 2.x.
            trace = item["contexts"]["trace"]
            is_error = trace.get("status", "ok") != "ok"
            name, data = item["transaction"], trace["data"]
            found.append((trace["trace_id"], name, trace["op"], is_error, data))
        elif head["type"] == "span":
            for span in item["items"]:
                data = {name: one["value"] for name, one in span["attributes"].items()}
                is_error = span["status"] != "ok"
                found.append((span["trace_id"], span["name"], data["sentry.op"], is_error, data))
    return found


def fail(job):
    if job.payload == "later":
        raise Snooze(HOUR)
    if job.payload == "bad":
        raise ValueError("no such address")


async def afail(job):
    fail(job)


class SentryTests(TransactionTestCase):
    def test_attempts_and_the_death_event_share_one_trace(self):
        for handler in (fail, afail):
            with self.subTest(handler=handler.__name__):
                jobs = Queue("mail").enqueue_many(["good", "bad", "later"], max_attempts=1)
                with server() as items:
                    work(handler, ["mail"])
                name = f"{__name__}.{handler.__name__}"
                found = attempts(items)
                self.assertEqual({one[1:3] for one in found}, {(name, "queue.process")})
                traces = {data["messaging.message.id"]: trace for trace, _, _, _, data in found}
                self.assertEqual(traces.keys(), {str(job.id) for job in jobs})
                self.assertEqual(len(set(traces.values())), 3)
                self.assertEqual([is_error for _, _, _, is_error, _ in found].count(True), 1)
                [event] = events(items)
                bad = str(jobs[1].id)
                self.assertEqual(
                    event["tags"], {"job.id": bad, "job.queue": "mail", "job.task": name}
                )
                self.assertEqual(event["contexts"]["trace"]["trace_id"], traces[bad])
                self.assertEqual(event["exception"]["values"][-1]["value"], "no such address")

    def test_attempts_and_crashes_continue_the_trace_of_the_request(self):
        with server() as items:
            with sentry_sdk.isolation_scope():
                sentry_sdk.continue_trace({"sentry-trace": f"{'a' * 32}-{'b' * 16}-1"})
                crashed, _ = Queue().enqueue_many([1, 2], max_attempts=1)
            expire(Queue().lease_one())
            call_command("nobroker", "recover", stdout=io.StringIO())
            # A handler may pass its job to another process.
            self.assertEqual(work(pickle.dumps).succeeded, 1)
        [event] = events(items)
        self.assertEqual(event["tags"]["job.id"], str(crashed.id))
        self.assertEqual(event["contexts"]["trace"]["trace_id"], "a" * 32)
        self.assertEqual([one[0] for one in attempts(items)], ["a" * 32] * 2)
        failed = [data["messaging.message.id"] for *_, error, data in attempts(items) if error]
        self.assertEqual(failed, [str(crashed.id)])

    def test_invalid_trace_is_ignored(self):
        for text in ("{", '{"sentry": 1}', '{"sentry": {"sentry-trace": "x", "baggage": 2}}'):
            alter(Queue().enqueue("good"), metadata_text=text)
        with server():
            self.assertEqual(work(fail).succeeded, 3)

    def test_tags_of_a_handler_reach_its_own_event_only(self):
        async def handler(job):
            sentry_sdk.set_tag(job.payload, "set")
            raise ValueError

        Queue().enqueue_many(["first", "second"], max_attempts=1)
        with server() as items:
            work(handler)
        tags = [event["tags"].keys() & {"first", "second"} for event in events(items)]
        self.assertEqual(tags, [{"first"}, {"second"}])

    def test_secrets_are_masked(self):
        with self.settings(NOBROKER={"MAX_ATTEMPTS": 1}), server() as items:
            Queue().enqueue({"token": SECRET})
            leaking_task.enqueue("ann", SECRET)
            work(leaking_handler)
        self.assertEqual(len(events(items)), 2)
        self.assertNotIn(SECRET, str(items))

    def test_secrets_are_masked_in_spans_and_tags(self):
        def handler(job):
            url = f"/bot{job.payload['token']}/send"
            sentry_sdk.set_tag("request", f"GET {url}")
            sentry_sdk.capture_message("Sent.")
            # Streamed spans bypass event processors.
            if not telemetry.streams_spans(sentry_sdk):
                with sentry_sdk.start_span(op="http.client", name=f"GET {url}") as span:
                    span.set_data("url", url)

        with server() as items:
            Queue().enqueue({"token": SECRET})
            work(handler)
        self.assertIn("GET /bot", str(items))
        self.assertNotIn(SECRET, str(items))

    def test_silenced_code_sends_no_spans(self):
        with server() as items, telemetry.silence(), sentry_sdk.start_span(name="poll"):
            pass
        self.assertEqual(attempts(items), [])

    def test_too_old_sdk_is_ignored(self):
        with mock.patch.dict(sys.modules, sentry_sdk=SimpleNamespace(init=None)):
            job = Queue("mail").enqueue("good")
            work(fail, ["mail"])
        self.assertEqual(states(job), ["done"])

    @skipUnless(SUPPORTED, "django.tasks came with Django 6.0")
    def test_dead_task_sends_one_tagged_event(self):
        result = samples.choose.enqueue("reject")
        with server() as items:
            drain()
        [event] = events(items)
        self.assertEqual(event["tags"]["job.id"], result.id)
        self.assertEqual(event["tags"]["job.task"], "tests.task_samples.choose")
        self.assertEqual(event["contexts"]["trace"]["trace_id"], attempts(items)[0][0])
