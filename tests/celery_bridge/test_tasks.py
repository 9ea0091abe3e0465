"""Publishing and running Celery tasks."""

import asyncio
import json
import math
import sys
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest import mock
from uuid import uuid4

from celery import Task, chord, exceptions, group, signals
from celery.app.task import Context
from celery.fixups.django import DjangoFixup, DjangoWorkerFixup
from django.db import close_old_connections, transaction
from django.db.transaction import TransactionManagementError
from django.test import TestCase, TransactionTestCase, tag
from django.urls import clear_script_prefix, get_script_prefix, set_script_prefix
from kombu import Exchange
from kombu import Queue as CeleryQueue
from kombu.common import Broadcast

from django_nobroker import Job, Queue, QueueError, Retry, Snooze, transitions
from django_nobroker.celery import limits, outbox
from django_nobroker.celery.app import app_with_tasks
from django_nobroker.integrations import adapters
from django_nobroker.models import Schedule
from django_nobroker.reports.deploy_check import unrunnable
from django_nobroker.testing import JobAssertions, run_due
from tests.support.bridge import states

from .base import SETTINGS, BridgeMixin
from .project import calls, make_app


class PublishTests(BridgeMixin, JobAssertions, TestCase):
    def test_rolled_back_task_is_not_published(self):
        with transaction.atomic():
            self.task("echo").delay(1)
            self.assertEnqueued(self.task("echo"), args=[1], count=1)
            transaction.set_rollback(True)
        self.assertNothingEnqueued()

    def test_queue_priority_and_eta_are_stored_on_the_job(self):
        eta = datetime(2100, 1, 1, tzinfo=UTC)
        result = self.task("echo").apply_async([1], queue="mail", priority=7, eta=eta)
        self.assertEqual(
            Job.objects.values_list("task", "queue", "priority", "available_at", "subject").get(),
            ("echo", "mail", 7, eta, f"celery:{result.id}"),
        )

    def test_exchanges_route_to_their_bound_queues(self):
        feeds = CeleryQueue("feeds", Exchange("news", "topic"), "feed.#")
        self.configure(task_queues=[CeleryQueue("celery"), feeds, Broadcast("everyone")])
        send = self.task("echo").apply_async
        send([1], exchange="news", routing_key="feed.rss")
        with self.assertRaisesMessage(QueueError, "No queue is bound"):
            send([1], exchange="news", routing_key="other")
        with self.assertRaisesMessage(NotImplementedError, "broadcast"):
            send([1], queue="everyone")
        self.assertEqual(Job.objects.get().queue, "feeds")

    def test_topics_match_as_in_amqp(self):
        topic = Exchange("news", "topic")
        keys = {"one": "mail.*", "two": "mail.*.*", "any": "mail.#", "end": "#.b"}
        self.configure(task_queues=[CeleryQueue(name, topic, key) for name, key in keys.items()])
        for key, queues in [
            ("mail", {"any"}),
            ("mail.a", {"one", "any"}),
            ("mail.a.b", {"two", "any", "end"}),
            ("b", {"end"}),
        ]:
            with self.subTest(key):
                result = self.task("echo").apply_async([1], exchange="news", routing_key=key)
                jobs = Job.objects.about(f"celery:{result.id}")
                self.assertEqual({job.queue for job in jobs}, queues)

    def test_publishing_imports_no_task_module(self):
        self.configure(imports=[f"{__package__}.needs_library"])
        self.app.send_task("heavy.train").revoke()
        self.assertEqual(states(), ["cancelled"])

    def test_task_from_a_migration_waits_for_the_job_tables(self):
        plan = [(mock.Mock(app_label="nobroker"), False)]
        outbox.before_migrate(using="default", plan=plan)
        self.addCleanup(outbox.after_migrate)
        with self.assertNumQueries(0), self.captureOnCommitCallbacks(execute=True):
            self.task("echo").delay(1)
        outbox.after_migrate()
        self.assertEnqueued(self.task("echo"), args=[1], count=1)

    def test_rate_limit_applies_to_tasks_published_without_it(self):
        with mock.patch.object(self.task("limited"), "rate_limit", None):
            for _ in range(3):
                self.task("limited").delay()
        run_due()
        self.assertEqual((calls, states().count("ready")), (["limited"], 2))

    @tag("lengthy")
    def test_rate_limit_applies_after_a_pause(self):
        transitions.pause_task("default", self.task("limited"))
        with mock.patch.object(self.task("limited"), "rate_limit", None):
            for _ in range(3):
                self.task("limited").delay()
        run_due()
        self.assertEqual(calls, [])
        transitions.resume_task("default", "limited")
        run_due()
        self.assertEqual((calls, states().count("ready")), (["limited"], 2))

    def test_invalid_options_raise(self):
        for options in ({"queue": "a b"}, {"priority": "high"}, {"time_limit": "soon"}):
            with self.subTest(options), self.assertRaises(ValueError):
                self.task("echo").apply_async([1], **options)
        self.assertNothingEnqueued()

    def test_protocol_1_is_refused(self):
        self.configure(task_protocol=1)
        with self.assertRaisesMessage(NotImplementedError, "task_protocol 2"):
            self.task("echo").delay(1)

    def test_events_are_not_jobs(self):
        self.configure(task_send_sent_event=True)
        self.task("echo").delay(1)
        self.assertEqual(states(), ["ready"])

    def test_explicit_early_acknowledgement_allows_one_attempt(self):
        class Early(Task):
            acks_late = False

        self.configure(task_annotations={"annotated": {"acks_late": False}})
        for name, options, once in [
            ("default", {}, False),
            ("option", {"acks_late": False}, True),
            ("inherited", {"base": Early}, True),
            ("overridden", {"base": Early, "acks_late": True}, False),
            ("annotated", {}, True),
        ]:
            with self.subTest(name):
                self.app.task(name=name, shared=False, **options)(states).delay()
                self.assertIs(Job.objects.get(task=name).max_attempts == 1, once)

    def test_importing_tasks_does_not_set_up_django_again(self):
        self.enterContext(mock.patch.object(sys, "path", [*sys.path]))
        self.enterContext(mock.patch.object(signals.import_modules, "receivers", []))
        self.fixup = DjangoFixup(self.app).install()
        self.addCleanup(clear_script_prefix)
        set_script_prefix("/shop/")
        app_with_tasks()
        self.assertEqual(get_script_prefix(), "/shop/")

    def test_rate_limit_applies_to_calls_by_task_and_by_name(self):
        self.task("limited").delay()
        self.app.send_task("limited")
        run_due()
        self.assertEqual(states(), ["done", "ready"])


class OtherApplicationTests(BridgeMixin, TestCase):
    def test_chord_of_another_application_uses_no_table(self):
        other = make_app(broker_url="memory://localhost")
        request = Context(id="part", group="group", chord=other.signature("echo", task_id="body"))
        with self.assertNumQueries(0), self.assertLogs("celery.backends.base"):
            other.backend.mark_as_done("part", 1, request)

    def test_django_integration_is_left_intact(self):
        validate = DjangoWorkerFixup.validate_models
        app_with_tasks()
        self.assertIs(DjangoWorkerFixup.validate_models, validate)
        self.assertEqual(validate.__module__, "celery.fixups.django")


@tag("exhaustive")
class AsyncTests(BridgeMixin, TransactionTestCase):
    def test_delay_in_event_loop(self):
        async def view():
            self.task("echo").delay(1)
            self.task("echo").delay(2).revoke()

        asyncio.run(view())
        self.assertEqual(states(), ["ready", "cancelled"])

    def test_chord_in_event_loop(self):
        async def view():
            echo = self.task("echo")
            chord([echo.s(1), echo.s(2)])(echo.s())

        asyncio.run(view())
        run_due()
        self.assertEqual(calls[-1], [1, 2])


@tag("exhaustive")
class TransactionTests(BridgeMixin, TransactionTestCase):
    def test_waiting_for_an_uncommitted_task_raises(self):
        echo = self.task("echo")
        parts = [echo.s(1), echo.s(2)]
        for work in (echo.s(1), echo.s(1) | echo.s(), group(parts), chord(parts, echo.s())):
            refused = self.assertRaisesMessage(TransactionManagementError, "echo cannot start")
            with self.subTest(work), transaction.atomic(), refused:
                work.delay().get(timeout=5)

    def test_waiting_for_a_committed_task_is_allowed(self):
        result = self.task("echo").delay(1)
        with transaction.atomic(), self.assertRaises(exceptions.TimeoutError):
            result.get(timeout=0.01, interval=0.01)

    def test_chord_and_revoke_in_a_loop_over_iterator(self):
        echo = self.task("echo")
        Queue("other").enqueue_many(range(5))
        with closing(Job.objects.iterator(chunk_size=2)) as rows:
            next(rows)
            outbox.call_on_new_connection(Queue("other").enqueue, 5)
            chord([echo.s(1), echo.s(2)])(echo.s())
            echo.delay(3).revoke()
        run_due("celery")
        self.assertEqual(calls, [1, 2, [1, 2]])

    def test_receivers_may_close_the_connection(self):
        def tidy(**kwargs):
            close_old_connections()

        for signal in (signals.task_prerun, signals.before_task_publish):
            signal.connect(tidy)
            self.addCleanup(signal.disconnect, tidy)
        echo = self.task("echo")
        self.app.add_periodic_task(10**8, echo.s("tick"), name="tick")
        chord([echo.s(1), echo.s(2)])(echo.s())
        run_due()
        Schedule.objects.update(next_at=datetime.now(UTC) - timedelta(seconds=5))
        run_due()
        self.assertEqual((calls, {*states()}), ([1, 2, [1, 2], "tick"], {"done"}))


@tag("exhaustive")
class RunTests(BridgeMixin, TestCase):
    def test_arguments_survive_serialization_and_compression(self):
        self.configure(accept_content=["json", "pickle"])
        values = [uuid4(), Decimal("1.10"), datetime.now(UTC), b"\xff", "\0é", math.inf, 10**30]
        for options in ({}, {"serializer": "pickle"}, {"compression": "zlib"}):
            with self.subTest(options):
                results = [self.task("echo").apply_async([value], **options) for value in values]
                run_due()
                self.assertEqual([result.result for result in results], values)

    def test_retries_end_in_a_dead_letter(self):
        result = self.task("flaky").apply_async([9], queue="mail")
        run_due("mail")
        self.assertEqual((calls, states()), ([0, 1, 2], ["done", "done", "dead"]))
        self.assertIsInstance(result.result, KeyError)

    def test_group_of_outcomes_is_an_ordinary_failure(self):
        @self.app.task(name="grouped", shared=False)
        def grouped(name):
            raise ExceptionGroup(
                "calls", [{"snooze": Snooze(600), "retry": Retry(delay=600)}[name]]
            )

        for name in ("snooze", "retry"):
            grouped.delay(name)
        run_due()
        self.assertEqual(states(), ["dead", "dead"])

    def test_expected_error_is_a_failure_but_no_dead_letter(self):
        @self.app.task(name="reserve", throws=(KeyError,), shared=False)
        def reserve(is_expected):
            raise KeyError("sold out") if is_expected else OSError("down")

        echo = self.task("echo")
        first = reserve.s(True).on_error(echo.si("errback"))
        result = (first | echo.si("next")).delay().parent
        run_due()
        self.assertEqual((result.state, calls, states()), ("FAILURE", ["errback"], ["done"] * 2))
        reserve.delay(False)
        run_due()
        self.assertEqual(Job.objects.dead().get().error_class, "builtins.OSError")

    def test_task_whose_throws_is_a_list_succeeds(self):
        @self.app.task(name="confirm", throws=[KeyError], shared=False)
        def confirm():
            return 1

        result = confirm.delay()
        run_due()
        self.assertEqual((result.state, states()), ("SUCCESS", ["done"]))

    def test_throws_may_be_a_union(self):
        @self.app.task(name="reserve", throws=KeyError | OSError, shared=False)
        def reserve():
            raise KeyError("sold out")

        result = reserve.delay()
        run_due()
        self.assertEqual((result.state, states()), ("FAILURE", ["done"]))

    def test_expected_error_fails_its_chord(self):
        @self.app.task(name="reserve", throws=(KeyError,), shared=False)
        def reserve():
            raise KeyError("sold out")

        echo = self.task("echo")
        result = chord([reserve.s(), echo.s(1)])(echo.si("body"))
        run_due()
        self.assertEqual((result.state, calls), ("FAILURE", [1]))

    def test_edited_time_limit_replaces_the_hard_limit_and_scales_the_soft_one(self):
        self.task("echo").apply_async([1], time_limit=10, soft_time_limit=8)
        job = Job.objects.get()
        transitions.correct(job, job.payload_text, timeout=100)
        self.assertEqual(limits.of(Job.objects.get()), (100, 80))

    def test_tasks_run_without_djangos_task_framework(self):
        self.task("echo").delay(1)
        with mock.patch("django_nobroker.tasks.SUPPORTED", False):
            run_due()
        self.assertEqual(calls, [1])

    def test_moving_back_to_a_broker(self):
        self.task("flaky").apply_async([1], queue="back")
        self.configure(broker_url="memory://localhost")
        run_due()
        with self.app.connection() as connection:
            retry = connection.default_channel.basic_get("back", no_ack=True)
        self.assertEqual((states(), retry.headers["retries"]), (["done"], 1))

    def test_ignore_and_reject(self):
        for requeue in (None, True, False):
            self.task("refuse").delay(requeue)
        run_due()
        self.assertEqual(states(), ["done", "ready", "dead"])

    def test_sys_exit_and_other_base_exceptions_fail_the_task_at_once(self):
        results = [self.task("leave").delay(cancelled) for cancelled in (False, True)]
        run_due()
        self.assertEqual(states(), ["dead", "dead"])
        for result in results:
            self.assertIsInstance(result.result, exceptions.WorkerLostError)

    def test_early_acknowledgement_applies_to_a_task_sent_by_name(self):
        self.app.send_task("once")
        self.app.task(name="once", shared=False, acks_late=False)(states)
        Job.objects.update(attempts=1, lease_losses=1)
        run_due()
        self.assertIn("acks_late is False", Job.objects.dead().get().last_error)

    def test_expired_task_is_revoked(self):
        past = datetime.now(UTC) - timedelta(hours=1)
        with self.assertLogs("celery.app.base"):
            result = self.task("echo").apply_async([1], expires=past)
        self.task("echo").apply_async([2], expires=3600)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            run_due()
        self.assertEqual((calls, states(), result.state), ([2], ["cancelled", "done"], "REVOKED"))

    def test_soft_time_limit_can_be_caught(self):
        result = self.task("loop").delay()
        run_due()
        self.assertEqual(result.result, "cleaned up")

    def test_hard_time_limit_ends_a_chain(self):
        echo, loop = self.task("echo"), self.task("loop").s().set(soft_time_limit=60)
        (loop.set(time_limit=0.2).on_error(echo.si("errback")) | echo.si("next")).delay()
        run_due()
        self.assertEqual(calls, ["errback"])
        self.assertIn("JobTimeout", Job.objects.dead().get().error_class)

    def test_failure_is_stored_after_the_tracer_could_not_store_it(self):
        result = self.task("shop.log-in").delay("a", "b")
        backend = self.app.backend
        effects = [OSError, OSError, mock.DEFAULT]
        store = mock.Mock(wraps=backend.store_result, side_effect=effects)
        with mock.patch.object(backend, "store_result", store), self.assertWarns(RuntimeWarning):
            run_due()
        self.assertEqual((states(), result.state), (["dead"], "FAILURE"))

    def test_time_limit_setting(self):
        self.configure(task_time_limit=0.2)
        self.task("loop").apply_async(soft_time_limit=60)
        run_due()
        self.assertIn("JobTimeout", Job.objects.dead().get().error_class)

    def test_waiting_for_a_subtask_raises(self):
        self.task("wait").delay()
        run_due()
        self.assertIn("Never call result.get()", Job.objects.dead().get().last_error)

    def test_unregistered_task_waits(self):
        self.app.send_task("os.getpid")
        run_due()
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts), ("ready", 0))
        self.assertIn("not registered", job.last_error)
        self.task("echo").delay(1)
        self.assertEqual([found.task for found in unrunnable("default")], ["os.getpid"])

    def test_unregistered_task_fails_after_the_grace_period(self):
        result = self.app.send_task("gone")
        with self.settings(NOBROKER={**SETTINGS, "UNKNOWN_GRACE": 0}):
            run_due()
        self.assertEqual((states(), result.state), (["dead"], "FAILURE"))

    def test_worker_without_the_bridge_leaves_the_job(self):
        self.task("echo").delay(1)
        adapters.registry.clear()
        run_due()
        self.assertEqual(Job.objects.values_list("state", "attempts").get(), ("ready", 0))

    def test_pickle_is_refused_by_default(self):
        result = self.task("echo").apply_async([1], serializer="pickle")
        run_due()
        self.assertEqual((calls, states(), result.state), ([], ["dead"], "FAILURE"))
        self.assertIn("accept_content", Job.objects.get().last_error)

    def test_invalid_message_is_a_dead_letter(self):
        self.task("echo").delay(1)
        good = Job.objects.get().payload
        for payload in (None, [], {}, {**good, "args": "x"}, {**good, "celery": {}}):
            with self.subTest(payload):
                Queue("celery").requeue_dead()
                Job.objects.update(payload_text=json.dumps(payload))
                run_due()
                self.assertIn("not a valid Celery message", Job.objects.dead().get().last_error)
        self.assertEqual(calls, [])

    def test_payload_job_is_not_a_message(self):
        self.task("echo").delay(1)
        Job.objects.update(task="")
        run_due()
        self.assertEqual(calls, [])
