"""Tasks that workers hand to another backend of TASKS."""

from datetime import timedelta
from importlib.util import find_spec
from unittest import mock, skipUnless

from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import Batch, Limit, Queue, QueueError, policy, send
from django_nobroker.models import Job, Step
from django_nobroker.tasks import SUPPORTED, forwarding
from django_nobroker.testing import run_due
from django_nobroker.transitions import settle
from tests.support.rows import LATE_RETRIES
from tests.support.work import Quiet, eventually, work

if SUPPORTED:
    from django_nobroker.tasks.framework import (
        DummyBackend,
        InvalidTask,
        TaskResultDoesNotExist,
        TaskResultStatus,
        default_task_backend,
        task,
        task_backends,
        task_finished,
        task_started,
    )
    from tests import task_samples as samples

    class Shelf(DummyBackend):
        """Keeps what it gets; another test thread could not see it."""

        supports_get_result = True

    class CountedShelf(Shelf):
        used = []

        def enqueue(self, *args):
            self.used.append(self)
            return super().enqueue(*args)

    class BareShelf(DummyBackend):
        supports_priority = supports_async_task = False


@policy(max_attempts=3, retry_on=KeyError, atomic=True, forward_to="broker")
def choosy(number):
    return number


@policy(forward_to="default")
def stays(number):
    return number


@policy(limit=Limit(1))
def limited(number):
    return number


def reads_its_job(context):
    return context.job.id


OURS = {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": ["default", "sums"]}
SHELF = {"BACKEND": "tests.worker.execution.test_forwarding.Shelf", "QUEUES": []}
BARE = {"BACKEND": "tests.worker.execution.test_forwarding.BareShelf"}


def to(other):
    """Return TASKS whose default backend hands all to another one."""
    default = {**OURS, "OPTIONS": {"FORWARD_TO": "broker"}}
    return override_settings(TASKS={"default": default, "broker": other})


@skipUnless(SUPPORTED, "needs a tasks framework")
class ForwardingTests(Quiet, TestCase):
    def choosy(self):
        """Return a task that can only be defined where there is a backend `broker`."""
        return self.enterContext(mock.patch(f"{__name__}.choosy", task(choosy)))

    def taken(self):
        """Return what the other backend has got."""
        return task_backends["broker"].results

    @to(SHELF)
    def test_forwarded_task_gets_its_result_from_the_target_backend(self):
        self.assertEqual(self.taken(), [])
        signals = mock.Mock()
        for signal in (task_started, task_finished):
            signal.connect(signals)
            self.addCleanup(signal.disconnect, signals)
        now = timezone.now()
        result = samples.add.using(priority=7, queue_name="sums", run_after=now).enqueue(1, b=2)
        later = samples.add.using(run_after=now + timedelta(hours=1)).enqueue(1)
        self.assertEqual(run_due().succeeded, 1)
        [theirs] = self.taken()
        self.assertEqual((theirs.args, theirs.kwargs), ([1], {"b": 2}))
        self.assertEqual((theirs.task.priority, theirs.task.queue_name), (7, "sums"))
        self.assertIsNone(theirs.task.run_after)
        signals.assert_not_called()
        self.assertEqual(Job.objects.get(pk=later.id).state, "ready")
        result.refresh()
        self.assertEqual(result.status, TaskResultStatus.READY)
        finish(theirs, 3)
        found = samples.add.get_result(result.id)
        self.assertEqual((found.return_value, found.id), (3, result.id))
        self.taken().clear()
        with self.assertRaises(TaskResultDoesNotExist):
            result.refresh()

    @to(SHELF)
    @override_settings(NOBROKER=LATE_RETRIES)
    def test_tasks_are_retried_then_dead_while_the_broker_is_down(self):
        # The policy is for the run, not for handing it over.
        result = self.choosy().enqueue(1)
        self.assertEqual(Job.objects.get().max_attempts, 21)
        Job.objects.update(max_attempts=2)
        with mock.patch.object(task_backends["broker"], "enqueue", side_effect=ConnectionError):
            run_due()
            self.assertEqual(Job.objects.get().state, "ready")
            Job.objects.update(available_at=timezone.now())
            self.assertEqual(run_due().dead, 1)
        result.refresh()
        self.assertEqual(result.status, TaskResultStatus.FAILED)
        self.assertEqual(result.errors[0].exception_class, ConnectionError)
        Queue("default").requeue_dead()
        run_due()
        self.assertEqual([result.args for result in self.taken()], [[1]])

    @to(BARE)
    def test_options_unsupported_by_the_target_are_dropped(self):
        result = samples.add.using(priority=7, queue_name="sums").enqueue(1)
        self.assertEqual(self.taken(), [])
        run_due()
        [theirs] = self.taken()
        self.assertEqual((theirs.task.priority, theirs.task.queue_name), (0, "default"))
        finish(theirs, 1)
        result.refresh()
        self.assertEqual(result.status, TaskResultStatus.READY)
        with self.assertRaisesRegex(InvalidTask, "add_async cannot be forwarded to 'broker'"):
            samples.add_async.using(priority=1)

    @override_settings(TASKS={"default": OURS, "broker": OURS})
    def test_forwarding_to_another_nobroker_backend_keeps_policy_and_key(self):
        # In queues of their own, as both are in the same database here.
        result = self.choosy().using(subject="x").enqueue(1)
        self.assertEqual(run_due().succeeded, 2)
        first, second = Job.objects.order_by("id")
        self.assertEqual((first.max_attempts, second.max_attempts), (21, 3))
        self.assertEqual((second.backend, second.subject), ("broker", "x"))
        result.refresh()
        self.assertEqual(result.return_value, 1)

    @override_settings(TASKS={"default": OURS, "broker": OURS, "other": {**SHELF, "OPTIONS": None}})
    def test_forwarded_key_does_not_collide_with_the_original_job(self):
        # What a task returns cannot pass for a task that is elsewhere.
        value = {"nobroker.forwarded_to": "default", "id": "1"}
        result = self.choosy().using(job_id="daily").enqueue(value)
        run_due()
        first, second = Job.objects.order_by("id")
        self.assertEqual((first.job_id, second.job_id, second.state), ("daily", None, "done"))
        result.refresh()
        self.assertEqual(result.return_value, value)

    @to(SHELF)
    def test_destination_is_read_from_the_metadata_and_from_rows_of_0_2(self):
        self.assertEqual(self.taken(), [])
        result = samples.add.enqueue(1)
        Job.objects.update(metadata_text='{"tenant": "a"}')
        run_due()
        job, [theirs] = Job.objects.get(), self.taken()
        self.assertEqual(job.metadata, {"tenant": "a"})
        self.assertEqual(forwarding.place_of(job), ("broker", theirs.id))
        old = f' {{"nobroker.forwarded_to":"broker","id":"{theirs.id}"}}'
        Job.objects.update(metadata_text=None, result=old)
        finish(theirs, 3)
        result.refresh()
        self.assertEqual(result.return_value, 3)

    @to(OURS)
    def test_forwarded_and_ordinary_jobs_are_acknowledged_together(self):
        Queue().enqueue_many([1, 2])
        Job.objects.update(metadata_text='{"a": 1}')
        first, second = Queue().lease(2)
        outcomes = [settle.acked(first), settle.acked(second, metadata_text='{"a": 2}')]
        settle.apply("default", outcomes)
        self.assertEqual([job.metadata["a"] for job in Job.objects.order_by("pk")], [1, 2])

    @to({**OURS, "OPTIONS": {"DATABASE": "jobs"}})
    def test_atomic_task_forwarded_to_another_database_warns(self):
        self.choosy()
        self.assertIn("nobroker.W041", [message.id for message in default_task_backend.check()])

    @to(SHELF)
    @mock.patch.dict(forwarding._forwarded, clear=True)
    def test_context_job_on_another_backend_warns(self):
        task(takes_context=True)(reads_its_job)
        self.assert_found(["nobroker.W042: .*reads_its_job uses context.job"])

    @skipUnless(find_spec("celery"), "needs Celery")
    def test_priorities_are_not_passed_to_celery_on_redis(self):
        from celery import Celery

        for broker, priority in (("redis://", 0), ("amqp://", 7)):
            with (
                self.subTest(broker),
                to(SHELF),
                mock.patch.object(Shelf, "__module__", "django_tasks_celery.backend"),
                mock.patch("celery.current_app", Celery(broker=broker, set_as_current=False)),
            ):
                self.assertEqual(self.taken(), [])
                samples.add.using(priority=7).enqueue(1)
                run_due()
                self.assertEqual(self.taken()[0].task.priority, priority)

    @tag("lengthy")
    def test_system_checks_report_invalid_forwarding(self):
        for tasks, messages in (
            ({"default": "nosuch"}, ["nobroker.E026: .*'nosuch', which is not in TASKS"]),
            ({"default": "default"}, ["nobroker.E026: .*loop: default, default"]),
            ({"default": "b", "b": "default"}, ["E026.*default, b, default", "E026"]),
            ({"default": "broker", "broker": None}, []),
        ):
            settings = {name: {**OURS, "OPTIONS": {"FORWARD_TO": to}} for name, to in tasks.items()}
            with self.subTest(tasks), override_settings(TASKS=settings):
                self.assert_found(messages)
        with self.subTest("support"), to(BARE):
            self.choosy()
            self.assert_found(
                [
                    "nobroker.I020: .*priorities.*results.*async",
                    "nobroker.W020: .*no queue sums",
                    r"nobroker.W021: .*choosy \(max_attempts, atomic, retry_on\)",
                ]
            )

    @to(SHELF)
    def test_waiting_for_a_forwarded_task_is_refused(self):
        result = samples.add.enqueue(1)
        for option in ("after", "after_ended"):
            for parent in (result, result.id, Job.objects.get()):
                with self.subTest(option=option, parent=parent):
                    with self.assertRaisesMessage(QueueError, "forward_to='default'"):
                        samples.add.using(**{option: parent}).enqueue(2)
                    with self.assertRaisesMessage(QueueError, f"cannot wait for job {result.id}"):
                        Queue().enqueue(2, **{option: parent})
        self.assertEqual(Job.objects.count(), 1)

    @to(SHELF)
    @override_settings(NOBROKER={"KEEP_DONE": 0})
    def test_waiting_for_a_forwarded_task_is_refused_after_its_job_is_deleted(self):
        result = samples.add.enqueue(1)
        run_due()
        self.assertFalse(Job.objects.exists())
        with self.assertRaisesMessage(QueueError, "forward_to"):
            samples.add.using(after=result).enqueue(2)

    @to(SHELF)
    def test_task_that_is_not_imported_may_be_exempt_and_only_warns(self):
        forwarding._warn_once.cache_clear()
        job = Job.objects.create(task="elsewhere.charge", backend="default", payload_text="{}")
        with self.assertLogs("django_nobroker", "WARNING") as log:
            Queue().enqueue(1, after=job)
            self.assertEqual(send(job, "approved"), 1)
        [line] = log.output
        self.assertIn("elsewhere.charge may be forwarded to 'broker'", line)

    @to(SHELF)
    def test_forwarded_task_cannot_join_a_batch(self):
        with self.assertRaisesRegex(QueueError, "cannot join a batch.*forward_to"), Batch() as b:
            samples.add.using(batch=b).enqueue_many([([1], {}), ([2], {})])
        self.assertFalse(Job.objects.exists())

    @to(SHELF)
    def test_forwarded_task_can_wait_for_jobs_that_stay(self):
        exempt = self.enterContext(mock.patch(f"{__name__}.stays", task(stays)))
        with Batch() as batch:
            exempt.using(batch=batch).enqueue(1)
        samples.add.using(after=[batch, exempt.enqueue(2)]).enqueue(3)
        self.assertEqual(self.taken(), [])
        self.assertEqual(run_due().succeeded, 3)
        self.assertEqual([theirs.args for theirs in self.taken()], [[3]])

    @to(SHELF)
    def test_message_to_a_forwarded_task_is_refused(self):
        with self.assertRaisesMessage(QueueError, "forward_to"):
            send(samples.add.enqueue(1), "approved")
        with self.assertRaisesRegex(CommandError, "Nothing was sent.*forward_to"):
            call_command("nobroker", "send", str(Job.objects.get().pk), "approved")

    @to(SHELF)
    def test_message_to_a_queryset_leaves_forwarded_tasks_out(self):
        samples.add.enqueue(1)
        job = Queue().enqueue(1)
        self.assertEqual(send(Job.objects.all(), "approved"), 1)
        self.assertEqual([step.job_id for step in Step.objects.all()], [job.pk])

    @to(SHELF)
    def test_cancel_after_the_hand_over_says_where_the_task_is(self):
        self.assertEqual(self.taken(), [])
        result = samples.add.enqueue(1)
        run_due()
        with self.assertLogs("django_nobroker", "WARNING") as log:
            self.assertIs(Queue().cancel(result), False)
        self.assertIn(f"'broker', where its ID is {self.taken()[0].id}", log.output[0])

    @mock.patch.dict(forwarding._forwarded, clear=True)
    def test_gates_that_the_target_ignores_warn(self):
        with to(SHELF):
            task(limited)
            self.assert_found(["nobroker.W043: .*limited .* options: limit\\."])
            with override_settings(NOBROKER={"GATES": {"ordered": "all"}}):
                self.assert_found(["nobroker.W043: .* options: limit, ordered\\."])
        with to(OURS):
            self.assert_found([])

    @to(OURS)
    def test_gates_of_one_call_warn_once(self):
        forwarding._warn_once.cache_clear()
        with self.assertLogs("django_nobroker", "WARNING") as log:
            for number in range(2):
                samples.add.using(ordered="sums").enqueue(number)
        [line] = log.output
        self.assertRegex(line, "options: ordered.*forward_to='default'")

    def assert_found(self, patterns):
        found = [f"{message.id}: {message.msg}" for message in run_checks()]
        found = [text for text in found if "nobroker.W00" not in text]
        self.assertEqual(len(found), len(patterns), found)
        for text, pattern in zip(found, patterns, strict=True):
            self.assertRegex(text, pattern)


@tag("exhaustive")
@skipUnless(SUPPORTED, "needs a tasks framework")
class ThreadedTests(Quiet, TransactionTestCase):
    @to(SHELF)
    @mock.patch.object(forwarding, "TIMEOUT", 0.1)
    def test_silent_broker_fails_the_attempt(self):
        def hang(*args):
            eventually(lambda: Job.objects.get().error_class)

        samples.add.enqueue(1)
        with mock.patch.object(Shelf, "enqueue", hang):
            self.assertEqual(work(max_jobs=1).failed, 1)
        self.assertIn("JobTimeout", Job.objects.get().error_class)

    @to({"BACKEND": "tests.worker.execution.test_forwarding.CountedShelf"})
    def test_a_thread_keeps_its_connection_to_the_broker(self):
        CountedShelf.used.clear()
        default_task_backend.enqueue_many(samples.add, [((number,), {}) for number in range(5)])
        self.assertEqual(work().succeeded, 5)
        self.assertEqual((len(CountedShelf.used), len({*map(id, CountedShelf.used)})), (5, 1))


def finish(result, value):
    """Mark a result of the other backend as successful."""
    for name, known in (("status", TaskResultStatus.SUCCESSFUL), ("_return_value", value)):
        object.__setattr__(result, name, known)
