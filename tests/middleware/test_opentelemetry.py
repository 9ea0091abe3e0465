"""What OpenTelemetry gets of a job, with the real SDK and its exporter to memory."""

import asyncio
import io
from unittest import mock

from asgiref.sync import sync_to_async
from django.core.management import call_command
from django.test import TransactionTestCase, tag
from opentelemetry import trace
from opentelemetry.instrumentation.utils import is_instrumentation_enabled
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from django_nobroker import Queue, Retry, Snooze, policy
from django_nobroker.integrations import telemetry
from django_nobroker.worker.claiming.claimer import Claimer
from django_nobroker.worker.connections import idle
from django_nobroker.worker.connections.jobs import managed
from tests.support.alerts import SECRET, leaking_handler
from tests.support.rows import HOUR, expire, insert
from tests.support.work import fresh, run, work, worker


def handle(job):
    """Do as the payload says, in a span, as a library would make one."""
    if not is_instrumentation_enabled():
        return
    with trace.get_tracer("handler").start_as_current_span(f"{job.payload} {job.attempts}"):
        if job.payload == "later":
            raise Snooze(HOUR)
        if job.payload == "again" and job.attempts == 1:
            raise Retry("no answer", delay=0)
        if job.payload == "further":
            Queue("mail").enqueue("good")


async def ahandle(job):
    await sync_to_async(handle)(job)


@policy(atomic=True)
def handle_atomic(job):
    handle(job)


@policy(timeout=0.1)
async def hang(job):
    await asyncio.Event().wait()


class TracingTests(TransactionTestCase):
    def setUp(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        # A process can choose its provider only once.
        chosen = mock.patch.object(trace, "get_tracer_provider", lambda: self.provider)
        chosen.start()
        self.addCleanup(chosen.stop)

    def spans(self, name):
        return [span for span in self.exporter.get_finished_spans() if span.name == name]

    def above(self, span):
        """Return the names of a span and of all that it is in, from the outermost."""
        spans = {one.context.span_id: one for one in self.exporter.get_finished_spans()}
        names = [span.name]
        while span.parent is not None:
            span = spans[span.parent.span_id]
            names.insert(0, span.name)
        return names

    @tag("exhaustive")
    def test_each_attempt_is_linked_to_its_enqueue_in_the_trace_of_the_request(self):
        for handler in (handle, ahandle, handle_atomic):
            with self.subTest(handler=handler.__name__):
                self.exporter.clear()
                with self.provider.get_tracer("web").start_as_current_span("request"):
                    jobs = Queue("mail").enqueue_many(["again", "later", "further"])
                work(handler, ["mail"])
                senders = {span.context.span_id: span for span in self.spans("send mail")}
                found = set()
                for span in self.spans("process mail"):
                    self.assertEqual(span.links[0].context.span_id, span.parent.span_id)
                    self.assertIn(span.parent.span_id, senders)
                    told, status = span.attributes, span.status.status_code.name
                    attempt = told["messaging.message.id"], told["django_nobroker.attempt"]
                    found.add((*attempt, status, told.get("error.type")))
                again, later, further = (str(job.id) for job in jobs)
                [last] = {
                    sent.attributes.get("messaging.message.id") for sent in senders.values()
                } - {None}
                self.assertEqual(
                    found,
                    {
                        (again, 1, "ERROR", "django_nobroker.outcomes.Retry"),
                        (again, 2, "UNSET", None),
                        (later, 1, "UNSET", None),
                        (further, 1, "UNSET", None),
                        (last, 1, "UNSET", None),
                    },
                )
                enqueued = ["send mail", "process mail"]
                [span] = self.spans("good 1")
                self.assertEqual(
                    self.above(span), ["request", *enqueued, "further 1", *enqueued, "good 1"]
                )

    def test_timed_out_handler_is_a_failed_span(self):
        Queue("mail", max_attempts=1).enqueue(1)
        work(hang, ["mail"])
        [span] = self.spans("process mail")
        self.assertEqual(span.attributes["error.type"], "django_nobroker.exceptions.JobTimeout")

    def test_a_death_by_interruption_is_a_failed_span(self):
        async def handler(job):
            working.stop(at_once=True)
            await asyncio.Event().wait()

        Queue("mail", max_attempts=1).enqueue(1)
        run(working := worker(handler, ["mail"]))
        [span] = [span for span in self.spans("process mail") if not span.status.is_ok]
        self.assertEqual(span.attributes["error.type"], "django_nobroker.exceptions.Interrupted")

    def test_a_crash_is_a_failed_span(self):
        Queue("mail", max_attempts=1).enqueue(1)
        expire(Queue("mail").lease_one())
        call_command("nobroker", "recover", stdout=io.StringIO())
        [span] = self.spans("process mail")
        self.assertEqual(span.attributes["error.type"], "django_nobroker.exceptions.LeaseLost")
        self.assertEqual(self.above(span), ["send mail", "process mail"])

    def test_secrets_are_masked(self):
        Queue("mail", max_attempts=1).enqueue({"token": SECRET})
        work(leaking_handler, ["mail"])
        [span] = self.spans("process mail")
        self.assertIn("bad ●", span.status.description)
        self.assertNotIn(SECRET, span.to_json())

    def test_flush_exports_pending_spans(self):
        self.provider = TracerProvider()
        self.addCleanup(self.provider.shutdown)
        batches = BatchSpanProcessor(self.exporter, schedule_delay_millis=1000 * HOUR)
        self.provider.add_span_processor(batches)
        Queue("mail").enqueue(1)
        self.assertEqual(self.spans("send mail"), [])
        telemetry.flush()
        self.assertEqual(len(self.spans("send mail")), 1)

    def test_traceparent_from_other_programs_is_validated(self):
        known = f"00-{'1' * 32}-{'2' * 16}-01"
        for text in (None, "", "x" * 55, known.replace("1", "0"), "ff" + known[2:], known):
            insert('"good"', queue="mail", traceparent=text)
        self.assertEqual(work(handle, ["mail"]).succeeded, 6)
        parents = [span.parent and span.parent.span_id for span in self.spans("process mail")]
        self.assertCountEqual(parents, [None] * 5 + [int("2" * 16, 16)])

    def test_worker_polls_create_no_traces(self):
        found = []

        def claim(claimer):
            found.append(is_instrumentation_enabled())
            return []

        with mock.patch.object(Claimer, "claim", claim):
            work(handle, ["mail"])
        self.assertEqual(set(found), {False})

    def test_ping_between_jobs_creates_no_trace(self):
        def query(job):
            fresh(job)
            found.append(("job", is_instrumentation_enabled()))

        def ping(connection):
            found.append(("ping", is_instrumentation_enabled()))
            return True

        found = []
        Queue("mail").enqueue_many(range(2))
        with (
            mock.patch.object(idle, "PING_AFTER", -1),
            mock.patch.object(managed, "ping", ping),
        ):
            work(query, ["mail"])
        self.assertEqual(found, [("job", True), ("ping", False), ("job", True)])

    def test_without_a_provider_nothing_is_written_or_read(self):
        self.provider = trace.ProxyTracerProvider()
        found = []
        job = Queue("mail").enqueue("good")
        work(lambda job: found.append(job.holds("traceparent")), ["mail"])
        self.assertEqual(found, [False])
        self.assertIsNone(fresh(job).traceparent)
