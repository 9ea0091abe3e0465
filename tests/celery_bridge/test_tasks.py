"""Publishing, running and revoking Celery tasks."""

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
from django.test import TestCase, TransactionTestCase
from django.urls import clear_script_prefix, get_script_prefix, reverse, set_script_prefix
from kombu import Exchange
from kombu import Queue as CeleryQueue
from kombu.common import Broadcast

from django_nobroker import Job, Queue, QueueError, transitions
from django_nobroker.celery import chords, outbox, records
from django_nobroker.celery.app import app_with_tasks
from django_nobroker.clock import Now
from django_nobroker.integrations import adapters
from django_nobroker.models import CeleryRecord, Schedule
from django_nobroker.output.texts import JobTexts
from django_nobroker.reports.readiness import unrunnable
from django_nobroker.sql import formats
from django_nobroker.testing import JobAssertions, run_due
from tests.admin.test_job_page import page
from tests.admin.test_pages import staff

from .base import SETTINGS, BridgeMixin
from .project import calls, make_app


def states():
    return list(Job.objects.order_by("pk").values_list("state", flat=True))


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


class AdminTests(BridgeMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.client.force_login(staff("view_job", "retry_job"))

    def test_dead_letter_is_masked_and_can_be_retried(self):
        result = self.task("shop.log-in").delay("ann", password="hunter2")
        run_due()
        job = Job.objects.dead().get()
        response = self.client.get(page(job))
        self.assertContains(response, "shop.log-in")
        self.assertContains(response, "ConnectionError: ann cannot log in")
        self.assertNotContains(response, "hunter2")
        calls.append("service is up")
        self.client.post(page(job, "act", "retry"))
        run_due()
        self.assertEqual((states(), result.state), (["done"], "SUCCESS"))
        self.assertEqual(calls, ["call", "ConnectionError", "service is up", "call", "success"])

    def test_arguments_need_the_unmask_permission(self):
        log_in = self.task("shop.log-in")
        first = log_in.si("annabel", password="hunter2").set(headers={"link": "/reset/1"})
        (first | log_in.si("roberta", "hunter3")).delay()
        job = Job.objects.get()
        for url in (page(job), reverse("admin:nobroker_job_changelist")):
            for word in ("annabel", "roberta", "hunter", "/reset/1"):
                self.assertNotContains(self.client.get(url), word)
        self.assertEqual(
            JobTexts(job, with_secrets=True).arguments, '"annabel", password="hunter2"'
        )

    def test_argsrepr_is_shown_and_hides_the_arguments_in_errors(self):
        self.task("shop.log-in").apply_async(["annabel@example.com", "x"], argsrepr="(<hidden>)")
        run_due()
        job = Job.objects.dead().get()
        self.assertEqual(JobTexts(job).arguments, "(<hidden>)")
        response = self.client.get(page(job))
        self.assertContains(response, "cannot log in")
        self.assertNotContains(response, "annabel")

    def test_pickle_is_neither_loaded_nor_shown(self):
        self.configure(accept_content=["pickle"], task_serializer="pickle")
        self.task("shop.log-in").delay("ann", password="hunter2")
        job = Job.objects.get()
        with mock.patch("kombu.message.loads") as loads:
            response = self.client.get(page(job))
        loads.assert_not_called()
        self.assertNotContains(response, "hunter2")
        self.assertNotContains(response, job.payload["__opaque__"]["body"][:30])


class ControlTests(BridgeMixin, TestCase):
    def test_revoke_cancels_a_waiting_job(self):
        result = self.task("echo").delay(1)
        with self.captureOnCommitCallbacks(execute=True):
            result.revoke()
        self.assertEqual((states(), result.state), (["cancelled"], "REVOKED"))

    def cancel(self, queue="celery"):
        with self.captureOnCommitCallbacks(execute=True):
            Queue(queue).cancel(id=Job.objects.get(queue=queue).pk)

    def test_cancelling_a_job_ends_its_chain_and_chord(self):
        echo = self.task("echo")
        parts = [echo.s(1), echo.s(2).set(queue="slow") | echo.s()]
        result = chord(parts)(echo.s().on_error(echo.si("errback")))
        self.cancel("slow")
        run_due()
        self.assertEqual((calls, result.state), ([1, "errback"], "FAILURE"))
        Queue("slow").jobs.update(state="ready", finished_at=None)
        run_due()
        self.assertEqual(calls[-1], [1, 2])

    def test_cancelling_does_not_unpickle(self):
        self.configure(accept_content=["json", "pickle"], task_serializer="pickle")
        result = self.task("echo").delay(1)
        with mock.patch("kombu.message.loads") as loads:
            self.cancel()
        loads.assert_not_called()
        self.assertEqual(result.state, "REVOKED")

    def test_revoke_ends_a_pickled_chord(self):
        self.configure(accept_content=["json", "pickle"], task_serializer="pickle")
        echo = self.task("echo")
        result = chord([echo.s(1), echo.s(2).set(countdown=3600)])(echo.s())
        run_due()
        with self.captureOnCommitCallbacks(execute=True):
            result.parent[1].revoke()
        run_due()
        self.assertEqual(result.state, "FAILURE")

    def test_cancelling_in_a_copy_of_the_database_stores_nothing(self):
        result = self.task("echo").delay(1)
        with self.settings(NOBROKER={**SETTINGS, "ENVIRONMENT": "production"}):
            formats.adopt("default")
        with self.settings(NOBROKER={**SETTINGS, "ENVIRONMENT": "staging"}):
            self.cancel()
        self.assertEqual((states(), result.state), (["cancelled"], "PENDING"))

    def test_revoke_later_link_of_chain(self):
        result = (self.task("echo").si(1) | self.task("echo").si(2)).delay()
        result.revoke()
        run_due()
        self.assertEqual((calls, result.state), ([1], "REVOKED"))

    def test_revoke_running_task_stops_its_retries(self):
        self.task("flaky").delay(9, revoke=True)
        run_due()
        self.assertEqual(calls, [0])

    def test_revocation_outlasts_jobs_and_then_expires(self):
        self.app.control.revoke("report")
        self.task("echo").apply_async([1], task_id="report")
        run_due()
        CeleryRecord.objects.update(expires_at=datetime(2000, 1, 1, tzinfo=UTC))
        self.task("echo").apply_async([2], task_id="report")
        run_due()
        records.prune()
        self.assertEqual((calls, CeleryRecord.objects.count()), ([2], 0))

    def test_task_revoked_is_sent_once_for_each_task(self):
        receiver = signals.task_revoked.connect(lambda sender, **kwargs: calls.append(sender.name))
        self.addCleanup(signals.task_revoked.disconnect, receiver)
        with self.captureOnCommitCallbacks(execute=True):
            self.task("echo").delay(1).revoke()
            self.app.control.revoke("later")
            self.task("flaky").apply_async([1], task_id="later")
            run_due()
        self.assertCountEqual(calls, ["echo", "flaky"])

    def test_operator_can_retry_a_revoked_task(self):
        self.task("flaky").delay(1).revoke()
        transitions.requeue(Queue("celery").jobs)
        run_due()
        self.assertEqual(calls, [0, 1])

    def test_cancelling_a_running_job_stops_its_retries(self):
        def cancel(**kwargs):
            transitions.cancel(Queue("celery").jobs)

        signals.task_prerun.connect(cancel)
        self.addCleanup(signals.task_prerun.disconnect, cancel)
        self.task("flaky").delay(9)
        with self.assertLogs("django_nobroker", "WARNING"):
            run_due()
        self.assertEqual(calls, [0])

    def test_purged_id_can_be_used_again(self):
        echo = self.task("echo")
        echo.apply_async([1], task_id="sync")
        self.app.control.purge()
        (echo.si(2) | echo.si(3).set(task_id="sync")).delay()
        run_due()
        self.assertEqual(calls, [2, 3])

    def test_revocation_by_the_previous_release_stops_a_later_link(self):
        self.app.send_task("celery.revoked", task_id="link")
        self.cancel()
        result = (self.task("echo").si(1) | self.task("echo").si(2).set(task_id="link")).delay()
        run_due()
        self.assertEqual((calls, result.state), ([1], "REVOKED"))

    def test_job_that_is_leased_while_it_is_being_revoked_does_not_run(self):
        result = self.task("echo").delay(1)
        # A leased job is not among those that are cancelled.
        with mock.patch.object(transitions, "cancel", return_value=0):
            result.revoke()
        run_due()
        self.assertEqual((calls, result.state), ([], "REVOKED"))

    def test_unknown_signal_revokes_nothing(self):
        result = self.task("echo").delay(1)
        with self.assertRaisesMessage(ValueError, "'STOP IT' is not a signal"):
            result.revoke(terminate=True, signal="STOP IT")
        self.assertEqual(states(), ["ready"])

    def test_task_revoked_names_the_signal(self):
        receiver = signals.task_revoked.connect(lambda signum, **kwargs: calls.append(signum))
        self.addCleanup(signals.task_revoked.disconnect, receiver)
        for name in ("INT", 10, None):
            result = self.task("echo").delay(1)
            Job.objects.filter(state="ready").update(
                state="leased", leased_by="a", lease_expires_at=Now()
            )
            with self.captureOnCommitCallbacks(execute=True):
                result.revoke(terminate=True, signal=name)
        self.assertEqual(calls, [2, 10, 15])

    def test_other_commands_raise(self):
        for call in (self.app.control.shutdown, self.app.control.inspect().conf):
            with self.assertRaisesMessage(NotImplementedError, "nobroker://"):
                call()

    def test_length_and_purge_ignore_other_jobs(self):
        self.task("echo").delay(1)
        Queue("celery").enqueue(1)
        with self.app.connection() as connection:
            declared = connection.default_channel.queue_declare("celery", passive=True)
            self.assertEqual(connection.default_channel.client.llen("celery"), 1)
        self.assertEqual((declared.message_count, self.app.control.purge()), (1, 1))
        self.assertEqual(states(), ["cancelled", "ready"])


class ChordTests(BridgeMixin, TestCase):
    def run_twice(self, queue):
        run_due(queue)
        Job.objects.filter(queue=queue).update(state="ready", finished_at=None)
        run_due(queue)

    def test_callback_runs_once_if_parts_run_twice(self):
        echo = self.task("echo")
        result = chord([echo.s(name).set(queue=name) for name in "ab"])(echo.s())
        self.run_twice("a")
        run_due("celery")
        self.run_twice("b")
        run_due()
        self.assertEqual(calls, ["a", "a", "b", "b", ["a", "b"]])
        self.assertEqual(result.result, ["a", "b"])

    def test_chord_works_with_a_router_that_reads_arguments(self):
        def route(name, args, kwargs, options, **extra):
            return {"queue": kwargs["value"]} if name == "echo" else None

        self.configure(task_routes=[route])
        echo = self.task("echo")
        chord([echo.s(value="a"), echo.s(value="a")])(echo.si(value="b"))
        run_due()
        self.assertEqual(calls, ["a", "a", "b"])

    def test_nested_and_ignored_results(self):
        echo = self.task("echo")
        inner = group(echo.s(2), echo.s(3).set(ignore_result=True)) | echo.s()
        result = chord([echo.s(1) | echo.s(), inner])(echo.s())
        run_due()
        self.assertEqual(result.result, [1, [2, 3]])

    def test_failed_chord_completes_when_its_part_is_retried(self):
        echo = self.task("echo")
        chord([echo.s(1), self.task("shop.log-in").s("a", "b")])(echo.s().on_error(echo.si("oh")))
        run_due()
        self.assertEqual(calls, [1, "call", "ConnectionError", "oh"])
        calls.append("service is up")
        Queue("celery").requeue_dead()
        run_due()
        self.assertEqual(calls[-1], [1, None])

    def test_chord_outlasts_the_stored_results(self):
        echo = self.task("echo")
        chord([echo.s(Decimal(1)).set(queue="a"), echo.s(2)])(echo.s())
        run_due("a")
        self.app.backend.client.cache.clear()
        run_due()
        self.assertEqual(calls[-1], [Decimal(1), 2])
        self.assertFalse(CeleryRecord.objects.filter(kind="part").exists())

    def test_callback_runs_once_although_jobs_are_not_kept(self):
        echo = self.task("echo")
        chord([echo.s(1).set(queue="a"), echo.s(2)])(echo.s())
        run_due()
        Job.objects.exclude(queue="a").delete()
        self.run_twice("a")
        run_due()
        self.assertEqual(calls.count([1, 2]), 1)

    def test_callback_keeps_its_options(self):
        echo = self.task("echo")
        callback = echo.s().set(queue="urgent", priority=9, countdown=3600, time_limit=5)
        chord([echo.s(1), echo.s(2)])(callback)
        run_due("celery")
        self.assertEqual(Job.objects.get(queue="urgent").priority, 100)
        run_due()
        job = Job.objects.delayed().get()
        self.assertEqual((job.queue, job.priority), ("urgent", 9))
        self.assertEqual(job.system_metadata["time_limits"], [5, 0])

    def test_generated_and_added_parts(self):
        echo = self.task("echo")

        @self.app.task(name="grow", bind=True, shared=False)
        def grow(task):
            task.add_to_chord(echo.s(3))
            return 2

        result = chord(part for part in (echo.s(1), grow.s()))(echo.s())
        run_due()
        self.assertEqual(result.result, [1, 2, 3])

    def test_chord_of_the_previous_release_completes(self):
        echo = self.task("echo")
        result = chord([echo.s(1), echo.s(2)])(echo.s())
        CeleryRecord.objects.all().delete()
        run_due()
        self.assertEqual(result.result, [1, 2])

    def test_chord_completes_if_the_previous_release_ran_a_part(self):
        echo = self.task("echo")
        for kind in (list, iter):
            with self.subTest(kind):
                parts = [echo.s(1).set(queue="old"), echo.s(2).set(ignore_result=True)]
                result = chord(kind(parts))(echo.s())
                run_due("old")
                CeleryRecord.objects.filter(kind="part").delete()
                run_due()
                self.assertEqual(result.result, [1, 2])

    def test_chord_completes_if_its_size_is_set_while_a_part_ends(self):
        echo, record_part = self.task("echo"), chords._record_part
        result = chord([echo.s(1)])(echo.s())
        self.app.backend.client.cache.clear()
        CeleryRecord.objects.filter(name="size").delete()

        def set_size_and_record(backend, request, *args):
            backend.set_chord_size(request.group, 1)
            record_part(backend, request, *args)

        with mock.patch.object(chords, "_record_part", set_size_and_record):
            run_due()
        self.assertEqual(result.result, [1])

    def test_callback_runs_once_if_a_part_is_retried_before_the_join(self):
        echo = self.task("echo")
        chord([self.task("shop.log-in").s("a", "b")] * 2)(echo.s().set(queue="later"))
        run_due("celery")
        calls.append("service is up")
        Queue("celery").requeue_dead()
        run_due("celery")
        run_due()
        self.assertEqual(calls.count([None, None]), 1)
