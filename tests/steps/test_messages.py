"""job.receive() and send(), in a test's own transaction."""

import asyncio
import json
from contextlib import suppress
from datetime import timedelta
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.core.management import CommandError
from django.db import transaction
from django.test import override_settings, tag
from django.urls import reverse
from django.utils import timezone

from django_nobroker import (
    Batch,
    Job,
    JobNotFound,
    Limit,
    Queue,
    QueueError,
    Rate,
    Reject,
    SerializationError,
    Unique,
    asend,
    policy,
    send,
    transitions,
)
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.exceptions import MessageTimeout, StepError
from django_nobroker.models import Message, Step
from django_nobroker.tasks.framework import task
from django_nobroker.testing import run_due, run_interrupted
from tests.gates.base import admit
from tests.support.admin.users import staff
from tests.support.statements import execute
from tests.support.steps import IMMEDIATE, MessageTestCase, aapprove, nobroker
from tests.support.work import fresh, states

WEEK = timedelta(days=7)


@task(takes_context=True)
def approve(context):
    context.job.step("ask", lambda: User.objects.create(username=f"asked {context.job.id}").pk)
    context.job.sleep("pause", 0)
    return context.job.receive("approval", timeout=WEEK)


@task(takes_context=True)
def outcomes(context):
    return [parent.state for parent in context.job.dependencies()]


@task(takes_context=True)
@policy(atomic=True)
def atomic_step(context):
    context.job.step("a", int)


@task(takes_context=True)
def nested_step(context):
    with transaction.atomic():
        context.job.step("a", int)


@tag("exhaustive")
class ReceiveTests(MessageTestCase):
    def test_waiting_job_is_not_held_and_uses_no_attempt(self):
        job = self.waiting(max_attempts=1)
        self.assertEqual((job.state, job.attempts, job.leased_by), ("ready", 0, ""))
        self.assertGreater(job.available_at, timezone.now() + 100 * WEEK)

    def test_waiting_job_and_the_jobs_behind_it_are_healthy(self):
        job = self.waiting(ordered="key", limit=Limit(1))
        self.waiting(ordered="key")
        self.waiting(after=job)
        Job.objects.update(created_at=Ahead(-86400), started_at=Ahead(-86400))
        Step.objects.update(saved_at=Ahead(-86400))
        report = json.loads(nobroker("health", "--json"))
        self.assertEqual((report["problems"], report["warnings"]), ([], []))

    def test_message_wakes_a_waiting_job(self):
        job = self.waiting()
        self.assertEqual(send(job, "approval", {"by": 7}), 1)
        self.assertEqual((self.run_due().succeeded, self.received), (1, [{"by": 7}]))

    def test_early_message_is_kept_and_does_not_start_a_scheduled_job(self):
        job = Queue().enqueue(None, delay=3600)
        self.assertEqual((send(job, "approval"), self.run_due().leased), (1, 0))
        self.assertEqual((self.run_due(skip_delays=True).leased, self.received), (1, [None]))

    def test_message_after_the_steps_were_read_is_received(self):
        def handler(job):
            job.step("first", int)
            send(job, "approval", 1)
            self.handler(job)

        Queue().enqueue(None)
        self.assertEqual((run_due(handler=handler).leased, self.received), (1, [1]))

    def test_message_between_the_wait_and_the_suspension_wakes_the_job(self):
        def handler(job):
            try:
                self.handler(job)
            finally:
                send(job, "approval", job.payload)

        for gates in ({}, {"limit": Limit(1)}, {"rate": Rate(5, per=60)}, {"ordered": "key"}):
            with self.subTest(gates):
                Queue().enqueue(list(gates), **gates)
                self.assertEqual(run_due(handler=handler).succeeded, 1)
                self.assertEqual(self.received.pop(), list(gates))

    def test_other_name_does_not_wake_the_job(self):
        self.assertEqual((send(self.waiting(), "other"), self.run_due().leased), (1, 0))

    def test_first_value_wins(self):
        job = self.waiting()
        self.assertEqual([send(job, "approval", value) for value in (None, "second")], [1, 0])
        self.run_due()
        self.assertEqual(self.received, [None])

    def test_rolled_back_message_is_not_seen(self):
        job = self.waiting()
        with suppress(ZeroDivisionError), transaction.atomic():
            _ = send(job, "approval", "no") / 0
        self.assertEqual((self.run_due().leased, send(job, "approval", "yes")), (0, 1))

    def test_waiting_job_frees_its_limit_and_needs_it_again(self):
        first, second = (self.waiting(limit=Limit(1)) for _ in range(2))
        self.assertEqual(second.steps.count(), 1)
        Queue().enqueue(None, limit=Limit(1))
        holder = Queue().lease_one()
        send(first, "approval")
        self.assertEqual(self.run_due().leased, 0)
        Queue().ack(holder)
        self.assertEqual(self.run_due().succeeded, 1)

    def test_message_does_not_bypass_a_dependency(self):
        child = Queue().enqueue(None, after=self.waiting())
        send(child, "approval")
        self.assertEqual(self.run_due().leased, 0)

    def test_run_now_and_test_helpers_do_not_end_the_wait(self):
        self.timeout = WEEK
        job = self.waiting()
        transitions.edit(Job.objects.all(), run_now=True)
        run_interrupted(handler=self.handler)
        self.assertEqual(self.run_due(skip_delays=True).leased, 0)
        self.assertAlmostEqual(fresh(job).due_at, job.due_at, delta=timedelta(minutes=1))

    def test_sync_and_async_tasks_receive_a_message(self):
        for function in (approve, aapprove):
            result = function.enqueue()
            run_interrupted()
            result.refresh()
            self.assertEqual((result.status, send(result, "approval", [1])), ("READY", 1))
            run_interrupted()
            result.refresh()
            self.assertEqual(result.return_value, [1])

    def test_misuse_kills_the_job_without_a_checkpoint(self):
        for handler, message in [
            (policy(atomic=True)(lambda job: job.receive("a")), "Remove atomic=True"),
            (lambda job: job.receive("a", "soon"), "number of seconds"),
            (lambda job: job.receive(""), "name"),
        ]:
            job = Queue().enqueue(None)
            self.assertEqual(run_due(handler=handler).dead, 1)
            self.assertIn(message, fresh(job).last_error)
        self.assertFalse(Step.objects.exists())

    def test_step_named_like_a_message_kills_the_job(self):
        def handler(job):
            job.step("first", send, job, "a")
            job.step("a", User.objects.filter(username="ann").update, username="bea")

        job, user = Queue().enqueue(None), User.objects.create(username="ann")
        run_due(handler=handler)
        self.assertIn("'a' is used twice", fresh(job).last_error)
        self.assertEqual(User.objects.get(pk=user.pk).username, "ann")


@tag("exhaustive")
class TimeoutTests(MessageTestCase):
    timeout = WEEK

    def test_job_is_due_at_its_timeout(self):
        due = self.waiting().available_at
        self.assertAlmostEqual(due, timezone.now() + WEEK, delta=timedelta(minutes=5))

    def test_zero_timeout_does_not_wait(self):
        self.timeout = 0
        self.assertEqual(self.waiting().error_class, "django_nobroker.exceptions.MessageTimeout")

    def test_message_that_arrives_before_the_job_runs_beats_the_timeout(self):
        job = self.waiting()
        Step.objects.update(wake_at=Now())
        send(job, "approval", 1)
        self.assertEqual(self.run_due().succeeded, 1)

    def test_uncaught_timeout_kills_the_job_and_a_retry_waits_again(self):
        job = self.waiting()
        self.assertEqual((self.run_due(time_out=True).failed, states(job)), (1, ["dead"]))
        Queue().requeue_dead()
        self.assertEqual((self.run_due().failed, states(job)), (0, ["ready"]))
        self.assertGreater(fresh(job).available_at, timezone.now() + WEEK / 2)

    def test_uncaught_timeout_in_a_task_group_kills_the_job(self):
        async def handler(job):
            async with asyncio.TaskGroup() as group:
                group.create_task(job.areceive("approval", WEEK))

        Queue().enqueue(None)
        self.assertEqual(run_due(handler=handler, time_out=True).dead, 1)
        Queue().requeue_dead()
        self.assertEqual(run_due(handler=handler).failed, 0)

    def test_dead_job_keeps_a_message_for_its_retry(self):
        job = self.waiting()
        self.run_due(time_out=True)
        self.assertEqual(send(job, "approval", "late"), 0)
        Queue().requeue_dead()
        self.assertEqual((self.run_due().succeeded, self.received), (1, ["late"]))

    def test_caught_timeout_repeats_and_the_next_wait_gets_a_late_message(self):
        def handler(job):
            try:
                self.handler(job)
            except TimeoutError:
                job.step("remind", self.received.append, "reminder")
                job.step("late", send, job, "approval", "late")
                job.sleep("pause", 60)
                self.handler(job)

        Queue().enqueue(None)
        self.assertEqual(run_due(handler=handler, time_out=True, skip_delays=True).succeeded, 1)
        self.assertEqual(self.received, ["reminder", "late"])

    def test_each_wait_for_one_name_has_its_own_timeout(self):
        def handler(job):
            for number in range(3):
                with suppress(MessageTimeout):
                    self.handler(job)
                    break
                job.step(f"remind {number}", self.received.append, number)

        Queue().enqueue(None)
        stats = run_due(handler=handler, time_out=True)
        self.assertEqual((stats.leased, stats.succeeded, self.received), (4, 1, [0, 1, 2]))


@tag("exhaustive")
class SendTests(MessageTestCase):
    def test_send_accepts_a_job_an_id_or_a_queryset(self):
        jobs = [self.waiting() for _ in range(5)]
        rest = Job.objects.filter(pk__gte=jobs[3].pk)
        counts = [send(to, "approval") for to in (jobs[0], jobs[1].pk, str(jobs[2].pk), rest)]
        self.assertEqual((counts, self.run_due().succeeded), ([1, 1, 1, 2], 5))

    def test_job_that_was_read_from_a_replica_is_written_on_the_primary(self):
        class Router:
            def db_for_read(self, model, **hints):
                return "replica"

        job = self.waiting()
        job._state.db = "replica"
        self.assertEqual(send(job, "other", using="default"), 1)
        with override_settings(DATABASE_ROUTERS=[Router()]):
            self.assertEqual(send(job, "approval"), 1)

    async def test_asend_reaches_the_job(self):
        self.assertEqual(await asend(await Queue().aenqueue(None), "approval"), 1)

    @tag("exhaustive")
    def test_queryset_of_many_batches(self):
        Queue().enqueue_many(range(1100))
        self.assertEqual(send(Job.objects.order_by("-pk")[:1001], "approval"), 1001)
        self.assertEqual(send(Job.objects.all(), "approval"), 99)

    def test_done_job_is_not_reached(self):
        done = Queue().enqueue(1)
        run_due(handler=lambda job: None)
        self.assertEqual([send(to, "a") for to in (done, Job.objects.none())], [0, 0])
        self.assertFalse(Step.objects.exists())

    def test_cancelled_job_keeps_a_message_for_its_retry(self):
        received = []
        job = Queue().enqueue(1)
        jobs = Job.objects.filter(pk=job.pk)

        def handle(job):
            received.append(job.receive("paid"))

        run_due(handler=handle)
        jobs.cancel()
        self.assertEqual(send(job, "paid", "cash"), 0)
        self.assertEqual(send(job, "paid", "card", replace=True), 1)
        self.assertEqual(jobs.get().state, "cancelled")
        jobs.retry()
        run_due(handler=handle)
        self.assertEqual(received, ["card"])

    def test_merged_duplicate_stands_for_its_survivor(self):
        _, duplicate = (self.waiting(unique=Unique("key", until="finished")) for _ in range(2))
        self.assertEqual((duplicate.state, send(duplicate, "approval")), ("cancelled", 1))
        self.assertEqual(self.run_due().succeeded, 1)

    def test_duplicate_that_is_merged_during_the_send_stands_for_its_survivor(self):
        unique = Unique("key", until="finished")
        survivor = self.waiting(unique=unique)
        duplicate = self.waiting(unique=unique)
        # As if send() had read the duplicate before the round.
        reached = transitions.messages.send("default", [duplicate.pk], "approval", "1")
        self.assertEqual(reached, {survivor.pk: "ready"})
        self.assertEqual((self.run_due().succeeded, self.received), (1, [1]))

    def test_message_sent_before_the_merge_wakes_the_survivor(self):
        unique = Unique("key", until="finished")
        self.waiting(unique=unique)
        send(Queue().enqueue(None, unique=unique), "approval", 1)
        self.assertEqual((self.run_due().succeeded, self.received), (1, [1]))

    def test_message_follows_a_debounced_job(self):
        jobs = [Queue().enqueue(None, unique=Unique("key", debounce=60)) for _ in range(3)]
        self.assertEqual([send(job, "approval", job.pk) for job in jobs[:2]], [1, 1])
        self.run_due(skip_delays=True)
        self.assertEqual(self.received, [jobs[0].pk])

    def test_bad_input_writes_nothing(self):
        job = Queue().enqueue(None)
        for error, message, arguments in [
            (SerializationError, "message 'a' is a set", (job, "a", {1})),
            (SerializationError, "the limit is", (job, "a", "x" * 9_000_000)),
            (QueueError, "must be a string", (job, None)),
            (QueueError, "1 to 190 characters", (job, "x" * 191)),
            (QueueError, "NUL", (job, "\0")),
            (JobNotFound, "job 0", (0, "a")),
            (JobNotFound, "not in database", (2**70, "a")),
            (QueueError, "Cannot send to 'key'", ("key", "a")),
            (QueueError, "Cannot send to a bool", (True, "a")),
            (QueueError, "Cannot send to None", (Job(), "a")),
            (QueueError, "such as batch.jobs", (Batch(), "a")),
            (QueueError, "Cannot send to a QuerySet", (User.objects.all(), "a")),
        ]:
            with self.subTest(message), self.assertRaisesMessage(error, message):
                send(*arguments)
        self.assertFalse(Step.objects.exists())

    def test_name_of_a_step_is_refused_for_all_jobs(self):
        *_, last = Queue().enqueue_many(range(501))
        Step.objects.create(job=last, name="a", kind="sleep")
        with self.assertRaisesMessage(QueueError, f"{last}, which uses that name for job.sleep()"):
            send(Job.objects.all(), "a")
        self.assertEqual(Step.objects.count(), 1)

    @override_settings(TASKS={"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}})
    def test_immediate_backend_resumes_inside_send(self):
        for function in (approve, aapprove):
            result = function.enqueue()
            self.assertEqual((result.status, send(result, "other")), ("READY", 1))
            self.assertEqual([send(result, "approval", value) for value in (1, 2)], [1, 0])
            self.assertEqual(result.return_value, 1)
        self.assertEqual((User.objects.count(), Step.objects.count()), (1, 0))

    @override_settings(TASKS=IMMEDIATE)
    def test_immediate_backend_runs_dependants_after_a_send_by_id(self):
        first = aapprove.enqueue()
        second = outcomes.using(after=first).enqueue()
        last = outcomes.using(after_ended=second).enqueue()
        self.assertEqual((second.status, last.status), ("READY", "READY"))
        self.assertEqual(send(first.id, "approval"), 1)
        self.assertEqual((second.return_value, last.return_value), (["done"], ["done"]))

    @override_settings(TASKS=IMMEDIATE)
    def test_immediate_backend_refuses_a_step_in_a_transaction(self):
        for function in (atomic_step, nested_step):
            self.assertIs(function.enqueue().errors[0].exception_class, StepError)


class TerminalTests(MessageTestCase):
    @tag("lengthy")
    def test_send_by_key(self):
        job = self.waiting(job_id="import-7")
        self.assertIn("Waiting for the message “approval”", nobroker("show", job.pk))
        self.assertIn("Sent “approval”", nobroker("send", "import-7", "approval", '{"by": 7}'))
        self.run_due()
        self.assertEqual(self.received, [{"by": 7}])
        self.assertIn('approval: received {"by": 7}', nobroker("show", job.pk))

    @tag("lengthy")
    def test_errors_and_exit_codes(self):
        job = self.waiting()
        nobroker("send", job.pk, "taken")
        for arguments, code in [
            ((job.pk, "approval", "yes"), 2),
            ((job.pk, ""), 2),
            ((job.pk, "taken"), 1),
            (("unknown", "approval"), 1),
        ]:
            with self.subTest(arguments), self.assertRaises(CommandError) as caught:
                nobroker("send", *arguments)
            self.assertEqual(caught.exception.returncode, code)
        self.assertEqual(self.run_due().leased, 0)

    def test_unquoted_text_is_rejected_with_an_example(self):
        with self.assertRaisesMessage(CommandError, "text in double quotes"):
            nobroker("send", self.waiting().pk, "approval", "yes")

    @tag("lengthy")
    def test_secrets_are_masked_and_control_characters_escaped(self):
        job = self.waiting({"password": "canary-payload"})
        send(job, "login", {"api_key": "canary-key", "note": "canary-payload \x1b[2J"})
        send(job, "token\x1b[2J", "canary-token")
        shown = nobroker("show", job.pk)
        self.assertNotIn("canary", shown + nobroker("show", job.pk, "--json"))
        self.assertNotIn("\x1b", shown)
        steps = json.loads(nobroker("show", job.pk, "--json", "--secrets"))["steps"]
        self.assertEqual(steps[-1]["message"], "canary-token")

    @tag("lengthy")
    def test_secret_of_a_message_is_masked_in_errors(self):
        def handler(job):
            raise Reject(f"cannot use {job.receive('login')['api_key']} today")

        send(job := Queue().enqueue(None), "login", {"api_key": "canary-0123456789"})
        with self.assertLogs("django_nobroker", "ERROR") as log:
            run_due(handler=handler)
        for text in (log.output[0], nobroker("show", job.pk), nobroker("dlq")):
            self.assertRegex(text, "cannot use ●+ today")
            self.assertNotIn("canary", text)

    def test_list_names_the_message(self):
        job, _ = self.waiting(), Queue().enqueue(None, delay=60)
        [row] = json.loads(nobroker("list", "--state", "awaiting", "--json"))
        self.assertEqual((row["id"], row["awaits"]), (job.pk, "approval"))


@tag("exhaustive")
class AdminTests(MessageTestCase):
    def setUp(self):
        super().setUp()
        self.job = self.waiting()
        self.page = reverse("admin:nobroker_job_change", args=[self.job.pk])
        self.url = reverse("admin:nobroker_job_send", args=[self.job.pk])
        self.client.force_login(staff("view_job", "send_message"))

    def test_pages_show_the_wait(self):
        self.assertContains(self.client.get(self.page), "Waiting for the message “approval”")
        self.assertContains(self.client.get(self.url), 'value="approval"')
        page = self.client.get(reverse("admin:nobroker_job_changelist"), {"state": "awaiting"})
        self.assertContains(page, "Waiting for “approval”")

    def test_form_does_not_offer_a_name_that_holds_a_secret(self):
        job = Queue().enqueue({"token": "canary-0123456789"})
        run_due(handler=lambda job: job.receive(f"reply to {job.payload['token']}"))
        form = self.client.get(reverse("admin:nobroker_job_send", args=[job.pk]))
        self.assertNotContains(form, "canary")

    def test_page_offers_no_due_time_and_no_run_now(self):
        self.client.force_login(User.objects.create_superuser("root"))
        for text in ("Due at", "Run now"):
            self.assertNotContains(self.client.get(self.page), text)

    def test_send_is_logged_without_its_value(self):
        page = self.client.post(self.url, {"name": "approval", "value": '"<b>"'}, follow=True)
        self.assertContains(page, "arrived, not read yet: &quot;&lt;b&gt;&quot;")
        self.assertEqual(LogEntry.objects.get().change_message, "Sent the message “approval”.")
        self.assertContains(
            self.client.post(self.url, {"name": "approval", "value": "1"}, follow=True),
            "Nothing was sent",
        )
        self.run_due()
        self.assertEqual(self.received, ["<b>"])

    def test_invalid_form_sends_nothing(self):
        Step.objects.create(job=self.job, name="<i>", kind="step")
        for name, value, error in [
            ("approval", "NaN", "not valid JSON"),
            ("", "1", "required"),
            ("approval", " ", "required"),
            ("<i>", "1", "Cannot send &#x27;&lt;i&gt;&#x27;"),
        ]:
            self.assertContains(self.client.post(self.url, {"name": name, "value": value}), error)
        self.assertEqual((self.run_due().leased, LogEntry.objects.count()), (0, 0))

    def test_sending_needs_its_permission(self):
        self.assertContains(self.client.get(self.page), self.url)
        User.objects.all().delete()
        self.client.force_login(staff("view_job", "retry_job", "edit_job_payload"))
        self.assertNotContains(self.client.get(self.page), self.url)
        self.assertEqual(self.client.post(self.url, {"name": "approval"}).status_code, 403)


@tag("exhaustive")
class UndeliveredTests(MessageTestCase):
    """The sender has died right after its commit."""

    def send(self, *args, **kwargs):
        with mock.patch.object(transitions.messages, "_deliver_sent"):
            return send(*args, **kwargs)

    def test_worker_delivers_the_first_value(self):
        job = self.waiting()
        self.assertEqual([self.send(job, "approval", value) for value in (1, 2)], [1, 0])
        self.assertEqual((self.run_due().succeeded, self.received), (1, [1]))

    def test_running_job_receives_it_without_waiting(self):
        def handler(job):
            self.send(job, "approval", 1)
            self.received.append(job.receive("approval", timeout=0))

        Queue().enqueue(None)
        self.assertEqual((run_due(handler=handler).leased, self.received), (1, [1]))

    def test_it_follows_a_merge(self):
        unique = Unique("key", until="finished")
        self.waiting(unique=unique)
        self.send(Queue().enqueue(None, unique=unique), "approval", 1)
        admit()
        self.assertEqual((self.run_due().succeeded, self.received), (1, [1]))

    def test_it_can_be_replaced(self):
        self.timeout = 0
        job = self.waiting()
        self.send(job, "approval", 1)
        self.send(job, "approval", 2, replace=True)
        Job.objects.all().retry()
        self.assertEqual((self.run_due().succeeded, self.received), (1, [2]))

    def test_rows_are_cleared_and_later_deleted_even_without_a_job(self):
        self.send(self.waiting(), "approval", "secret")
        execute("DELETE FROM nobroker_job")
        self.run_due()
        self.assertEqual((Message.objects.get().value, Step.objects.count()), (None, 0))
        Message.objects.update(delivered_at=Ahead(-7200))
        self.run_due()
        self.assertFalse(Message.objects.exists())
