"""The backend for django.tasks: what it writes, and what it refuses before it writes."""

import copy
import datetime as dt
import pickle
import re
import sys
from enum import Enum
from importlib import import_module
from unittest import mock, skipUnless

from django import VERSION
from django.contrib.auth.models import Group
from django.core.checks import run_checks
from django.db import connection, transaction
from django.test import SimpleTestCase, TestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import Queue, QueueError, SerializationError
from django_nobroker.models import Job
from django_nobroker.sql.rows import instance
from django_nobroker.tasks import FRAMEWORK, SUPPORTED
from django_nobroker.testing import run_due
from tests.support.rows import insert
from tests.support.work import Quiet

if SUPPORTED:
    from django_nobroker.tasks.framework import (
        InvalidTask,
        TaskResultDoesNotExist,
        TaskResultStatus,
        default_task_backend,
        task_enqueued,
    )
    from tests import task_samples as samples

TAGS = ["inserts", "locks"]

BACKEND = "django_nobroker.backend.NobrokerBackend"


@skipUnless(SUPPORTED, "needs a tasks framework")
class EnqueueTests(TestCase):
    def test_enqueue_writes_one_job(self):
        result = samples.add.using(priority=7, queue_name="sums").enqueue(1, b=2)
        job = Job.objects.get()
        self.assertEqual(result.id, str(job.id))
        self.assertEqual(result.status, TaskResultStatus.READY)
        self.assertEqual(result.enqueued_at, job.created_at)
        self.assertEqual((job.queue, job.priority, job.backend), ("sums", 7, "default"))
        self.assertEqual(job.task, "tests.task_samples.add")
        self.assertEqual(job.payload, {"args": [1], "kwargs": {"b": 2}})
        self.assertEqual((job.max_attempts, job.attempts), (21, 0))

    def test_enqueue_costs_one_statement(self):
        samples.add.enqueue(1)
        # MySQL does not return the times of a new row: they take a second query.
        with self.assertNumQueries(1 if connection.features.can_return_columns_from_insert else 2):
            samples.add.enqueue(1)

    def test_enqueue_is_rolled_back_with_the_transaction(self):
        try:
            with transaction.atomic():
                samples.add.enqueue(1)
                raise ValueError
        except ValueError:
            pass
        self.assertFalse(Job.objects.exists())

    def test_max_attempts_comes_from_the_policy_then_the_queue(self):
        with override_settings(NOBROKER={"QUEUES": {"default": {"MAX_ATTEMPTS": 9}}}):
            samples.fail_twice.enqueue()
            samples.add.enqueue(1)
        self.assertEqual([job.max_attempts for job in Job.objects.order_by("id")], [2, 9])

    def test_run_after_delays_the_job(self):
        later = timezone.now() + dt.timedelta(hours=1)
        result = samples.add.using(run_after=later).enqueue(1)
        self.assertEqual(Job.objects.get().available_at, later)
        self.assertEqual(default_task_backend.get_result(result.id).task.run_after, later)
        past = samples.add.using(run_after=timezone.now() - dt.timedelta(days=9)).enqueue(1)
        self.assertLessEqual(Job.objects.get(pk=past.id).available_at, timezone.now())

    @override_settings(USE_TZ=False)
    def test_result_times_are_naive_without_use_tz(self):
        later = dt.datetime.now() + dt.timedelta(hours=1)  # noqa: DTZ005
        result = samples.add.using(run_after=later).enqueue(1)
        self.assertIsNone(result.enqueued_at.tzinfo)
        self.assertEqual(default_task_backend.get_result(result.id), result)

    def test_tuples_become_lists_as_in_djangos_own_backends(self):
        result = samples.add.enqueue((1, 2), b=b"text")
        self.assertEqual((result.args, result.kwargs), ([[1, 2]], {"b": "text"}))
        self.assertEqual(Job.objects.get().payload["args"], [[1, 2]])

    def test_unserializable_arguments_are_refused_and_nothing_is_written(self):
        for value, error in (
            (timezone.now(), TypeError), ({1}, TypeError), (object(), TypeError),
            (samples.add, TypeError), (b"\xff", ValueError),
            (float("nan"), SerializationError), ([float("inf")], SerializationError),
            ({1: 2}, SerializationError), ("x" * 9_000_000, SerializationError),
        ):  # fmt: skip
            with self.subTest(value=repr(value)[:40]), self.assertRaises(error):
                samples.add.enqueue(value)
        with self.assertRaises(TypeError):
            default_task_backend.enqueue_many(samples.add, [((1,), {}), ((object(),), {})])
        self.assertFalse(Job.objects.exists())

    def test_a_refusal_says_what_to_use_instead(self):
        for value, advice in (
            (Group(pk=5), "args\\[0\\]; use its pk"),
            (dt.date(2030, 1, 1), "args\\[0\\]; convert it with isoformat"),
            ([float("nan")], "is nan.*use None"),
        ):
            with self.subTest(advice), self.assertRaisesRegex((TypeError, ValueError), advice):
                samples.add.enqueue(value)

    def test_arguments_are_checked_against_the_outer_function(self):
        wrapped = samples.fetch.enqueue(7)
        samples.rename.enqueue(7, name="x", loud=True)
        for task, args, kwargs, named in (
            (samples.rename, (7,), {"nam": "x"}, "nam"),
            (samples.rename, (), {"name": "x"}, "pk"),
            (samples.add, (1, 2, 3), {}, "too many"),
            (samples.add, (1,), {"a": 1}, "a"),
        ):
            with self.subTest(named), self.assertRaisesRegex(TypeError, named):
                task.enqueue(*args, **kwargs)
            with self.subTest(named), self.assertRaisesRegex(TypeError, named):
                default_task_backend.enqueue_many(task, [(args, kwargs)])
        self.assertEqual(run_due().succeeded, 2)
        wrapped.refresh()
        self.assertEqual(wrapped.return_value, "7 by a client")

    def test_any_text_argument_round_trips(self):
        for value in ("\x00", "\ud800", "😀", "\u2028"):
            result = samples.add.enqueue(value)
            self.assertEqual(default_task_backend.get_result(result.id).args, [value])

    def test_invalid_queue_names_are_refused(self):
        for name in ("a b", "", "x" * 129, "ü"):
            with self.subTest(name), self.assertRaises(InvalidTask):
                samples.add.using(queue_name=name)


@skipUnless(SUPPORTED, "needs a tasks framework")
class EnqueueManyTests(TestCase):
    def test_results_are_in_input_order(self):
        calls = [((number,), {"b": number}) for number in range(50)]
        results = default_task_backend.enqueue_many(samples.add, calls)
        self.assertEqual([result.args for result in results], [[n] for n in range(50)])
        for result in results:
            self.assertEqual(Job.objects.get(pk=result.id).payload["args"], result.args)

    def test_empty_input_sends_no_query(self):
        with self.assertNumQueries(0):
            self.assertEqual(default_task_backend.enqueue_many(samples.add, []), [])

    @tag("lengthy")
    def test_refusal_leaves_the_callers_transaction_usable(self):
        late = samples.add.using(run_after=dt.datetime(9999, 12, 31, 12, tzinfo=dt.UTC))
        deep = holds_itself = []
        holds_itself.append(holds_itself)
        for _ in range(501):
            deep = [deep]
        for name, task, args, kwargs in (
            ("large", samples.add, ["x" * 9_000_000], {}),
            ("late", late, [1], {}),
            ("object", samples.add, [object()], {}),
            ("date", samples.add, [dt.date(2030, 1, 1)], {}),
            ("NaN", samples.add, [float("nan")], {}),
            ("key", samples.add, [{1: 2}], {}),
            ("bytes", samples.add, [b"\xff"], {}),
            ("deep", samples.add, [deep], {}),
            ("contains a circular reference", samples.add, [holds_itself], {}),
            ("misfit", samples.add, [1], {"c": 2}),
            ("not found", samples.send_later, [1], {}),
            ("no task", samples.send, [1], {}),
            ("no arguments", samples.add, 1, 2),
            ("a key of a nested mapping", samples.add, [{(1, 2): 3}], {}),
        ):
            with self.subTest(name), transaction.atomic():
                Group.objects.create(name=name)
                with self.assertRaises((TypeError, ValueError, InvalidTask)):
                    default_task_backend.enqueue_many(task, [((1,), {}), (args, kwargs)])
                self.assertTrue(Group.objects.filter(name=name).exists())
                self.assertFalse(Job.objects.exists())
        self.assertFalse(Job.objects.exists())

    def test_args_may_be_an_iterator(self):
        [result] = default_task_backend.enqueue_many(samples.add, [(iter([(1, 2), (3,)]), {})])
        self.assertEqual(samples.add.get_result(result.id).args, [[1, 2], [3]])
        with self.assertRaisesMessage(TypeError, "in args[0]; convert it to a list"):
            default_task_backend.enqueue_many(samples.add, [(iter([{1}]), {})])

    def test_calls_must_be_pairs_of_args_and_kwargs(self):
        for given in (1, (1, 2), "ab", [(1,)], ((1,), {}, 3)):
            with self.subTest(given=given), self.assertRaisesRegex(TypeError, "takes a pair"):
                default_task_backend.enqueue_many(samples.add, [given])

    async def test_aenqueue_many_returns_results(self):
        results = await default_task_backend.aenqueue_many(samples.add, [((1,), {}), ((2,), {})])
        self.assertEqual(len(results), 2)

    def test_task_of_another_backend_is_refused(self):
        backend = {"BACKEND": BACKEND}
        with override_settings(TASKS={"default": backend, "reports": backend}):
            report = samples.add.using(backend="reports")
            for task in (report, samples.add.func, None, "tests.task_samples.add"):
                for enqueue in (
                    lambda task: default_task_backend.enqueue_many(task, [((1,), {})]),
                    lambda task: default_task_backend.enqueue_many(task, []),
                    lambda task: default_task_backend.enqueue(task, (1,), {}),
                ):
                    with self.subTest(task=repr(task)[:40]), self.assertRaises(InvalidTask):
                        enqueue(task)
            self.assertFalse(Job.objects.exists())
            result = report.get_backend().enqueue_many(report, [((1,), {})])[0]
            self.assertEqual(report.get_result(result.id), result)

    def test_tasks_that_workers_cannot_import_are_refused(self):
        program = {"__name__": "__main__", "task": samples.task}
        shell = {"task": samples.task}
        run = {"task": samples.task, "__name__": "<run_path>"}
        copy = {"task": samples.task, "__name__": "tests.task_samples"}
        for namespace in (program, shell, run, copy):
            exec("@task\ndef report(number): ...", namespace)
        # A program that has a worker of its own can run its own tasks.
        self.enterContext(mock.patch.dict(sys.modules))
        del sys.modules["django_nobroker.worker"]
        for task, advice in (
            (program["report"], "Move it to a module"),
            (shell["report"], "Move it to a module"),
            (run["report"], "Move it to a module"),
            (copy["report"], "Define the task in a file"),
            (samples.send_later, r"send = task\(send\)"),
            (samples.Mail.send, "at module level"),
        ):
            with self.subTest(task.module_path), self.assertRaisesRegex(InvalidTask, advice):
                task.enqueue(1)
        self.assertFalse(Job.objects.exists())

    def test_a_task_that_only_another_release_knows_can_be_enqueued_again(self):
        for path in ("tests.task_samples.nosuch", "tests.nosuch.task"):
            insert('{"args": [1]}', task=path)
            task = default_task_backend.get_result(str(Job.objects.latest("id").pk)).task
            task.enqueue(1)
            self.assertEqual(Job.objects.filter(task=path).count(), 2)


@skipUnless(SUPPORTED, "needs a tasks framework")
class KeyTests(Quiet, TestCase):
    """`job_id` and `subject` of tasks, as payload jobs have them."""

    def test_a_key_is_enqueued_once(self):
        once = samples.add.using(job_id="sum-1")
        first, again = once.enqueue(1), once.using(priority=5).enqueue(2)
        self.assertEqual((first.id, first.args), (again.id, [1]))
        self.assertEqual(Job.objects.get().job_id, "sum-1")
        self.assertEqual(once.get_result(first.id), first)
        run_due()
        self.assertEqual(once.enqueue(3).return_value, 1)
        self.assertNotEqual(samples.add.enqueue(4).id, first.id)

    def test_queue_name_can_be_an_enum_member(self):
        class Queues(str, Enum):  # noqa: UP042  # a StrEnum would have its value as text
            MAIL = "mail"

        for name in (Queues.MAIL, "mail"):
            samples.add.using(queue_name=name).enqueue(1)
        self.assertEqual(Job.objects.in_queue("mail").count(), 2)

    def test_subject_is_stored_and_kept_by_using(self):
        group = Group.objects.create(name="x")
        about = samples.add.using(subject=group, run_after=timezone.now()).using(priority=3)
        default_task_backend.enqueue_many(about, [((1,), {}), ((2,), {})])
        jobs = Job.objects.about(f"auth.group:{group.pk}")
        self.assertEqual([job.priority for job in jobs], [3, 3])
        self.assertEqual(about.enqueue(3).task.subject, f"auth.group:{group.pk}")

    def test_task_enqueued_is_not_sent_for_duplicates(self):
        heard = []
        receiver = lambda task_result, **kwargs: heard.append(task_result.args)  # noqa: E731
        self.addCleanup(task_enqueued.disconnect, receiver)
        task_enqueued.connect(receiver)
        for number in range(3):
            samples.add.using(job_id="sum-1").enqueue(number)
        self.assertEqual(heard, [[0]])

    def test_task_enqueued_reaches_a_receiver_for_one_sender(self):
        heard = []
        receiver = lambda task_result, **kwargs: heard.append(task_result.args)  # noqa: E731
        sender = type(samples.add.get_backend())
        self.addCleanup(task_enqueued.disconnect, receiver, sender)
        task_enqueued.connect(receiver, sender)
        samples.add.enqueue(1)
        self.assertEqual(heard, [[1]])

    def test_enqueue_is_logged_by_django(self):
        with self.assertLogs(FRAMEWORK, "DEBUG") as log:
            result = samples.add.enqueue(1)
        self.assertIn(f"id={result.id} ", log.output[0])

    def test_key_of_a_different_task_is_refused(self):
        Queue().enqueue("x", job_id="payload")
        samples.echo.using(job_id="echo").enqueue()
        for key in ("payload", "echo"):
            with self.assertRaisesRegex(QueueError, f"{key}.*Choose a job_id"):
                samples.add.using(job_id=key).enqueue(1)

    def test_invalid_keys_and_subjects_are_refused(self):
        for given in ({"job_id": 5}, {"job_id": ""}, {"subject": "x" * 191}, {"subject": Group()}):
            with self.subTest(given), self.assertRaises(QueueError):
                samples.add.using(**given)
        with self.assertRaisesRegex(QueueError, "identifies a single job"):
            default_task_backend.enqueue_many(
                samples.add.using(job_id="x"), [((1,), {}), ((2,), {})]
            )
        with self.assertRaisesRegex(TypeError, r"add.using\(job_id=...\)"):
            samples.add.enqueue(1, job_id="x")
        self.assertFalse(Job.objects.exists())

    def test_duplicate_invisible_to_the_transaction_has_no_id(self):
        known = {"id": None, "queue": "default", "job_id": "x", "created": False}
        unseen = instance("default", known)
        module = import_module("django_nobroker.transitions.enqueue")
        with mock.patch.object(module, "enqueue_texts", return_value=[unseen]):
            result = samples.add.using(job_id="x").enqueue(1)
        self.assertEqual((result.id, result.args, result.enqueued_at), ("", [1], None))
        self.assertRaises(TaskResultDoesNotExist, result.refresh)

    def test_copied_or_pickled_task_keeps_its_options(self):
        chosen = samples.add.using(job_id="x", subject="y", priority=3)
        self.assertEqual(copy.deepcopy(chosen), chosen)
        if VERSION >= (6, 1):
            self.assertEqual(pickle.loads(pickle.dumps(chosen)), chosen)

    @skipUnless(VERSION >= (6, 1), "Django 6.0 refuses them itself")
    def test_unknown_option_on_djangos_task_is_refused_with_advice(self):
        with self.assertRaisesMessage(TypeError, "max_retries. Use max_attempts=..."):
            samples.task(max_retries=3)(samples.send)
        with self.assertRaisesRegex(TypeError, "does not accept colour. Valid options are"):
            samples.task(colour="red")(samples.send)

    def test_option_of_unique_is_refused_with_advice(self):
        with self.assertRaisesMessage(TypeError, "Use unique=Unique(debounce=...)"):
            samples.add.using(debounce=5)

    def test_options_of_other_queue_libraries_are_refused_with_advice(self):
        for name, advice in (
            ("max_retries", "@policy(max_attempts=...)"),
            ("time_limit", "Use timeout=..."),
            ("queue", "Use queue_name=..."),
            ("countdown", "Use run_after=..."),
            ("colour", "Valid options are priority"),
        ):
            with self.subTest(name), self.assertRaisesRegex(TypeError, re.escape(advice)):
                samples.add.using(**{name: 5})
        with self.assertRaisesRegex(InvalidTask, r"timezone.now\(\) \+ timedelta"):
            samples.add.using(run_after=dt.timedelta(minutes=5))


@skipUnless(SUPPORTED, "needs a tasks framework")
class CheckTests(SimpleTestCase):
    def ids(self, **params):
        with override_settings(TASKS={"default": {"BACKEND": BACKEND, **params}}):
            return [message.id for message in run_checks()]

    def test_valid_settings_pass(self):
        self.assertEqual(self.ids(), [])
        self.assertEqual(self.ids(QUEUES=["a", "b"], OPTIONS={"DATABASE": "default"}), [])

    def test_each_invalid_setting_has_its_own_error(self):
        self.assertEqual(self.ids(OPTIONS={"RETRIES": 3}), ["nobroker.E020"])
        self.assertEqual(self.ids(QUEUES=["a b"]), ["nobroker.E021"])
        self.assertEqual(self.ids(OPTIONS={"DATABASE": "nosuch"}), ["nobroker.E022"])
