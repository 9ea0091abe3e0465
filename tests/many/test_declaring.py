"""What @many accepts, and what a task with it looks like outside a worker."""

import functools
from datetime import timedelta
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock
from uuid import UUID

from django.core.checks import run_checks
from django.core.management import CommandError, call_command
from django.test import TestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import Job, Limit, QueueError, Rate, Reject, Unique, many, task
from django_nobroker.tasks import FRAMEWORK, forwarding
from django_nobroker.tasks.framework import InvalidTask
from django_nobroker.testing import advance, run_due
from tests.support.rows import alter

from . import tasks
from .tasks import ManyCase, calls


def one(items): ...


def two(items, other): ...


class RefusalTests(TestCase):
    def test_options_that_make_no_sense_are_refused_at_import(self):
        def above(function):
            return functools.wraps(function)(lambda item: function(item))

        cases = {
            "would count its jobs": lambda: task(limit=Limit(1))(many(9)(one)),
            "not its calls": lambda: task(rate=Rate(1))(many(9)(one)),
            "Remove takes_context": lambda: task(takes_context=True)(many(9)(one)),
            "needs two attempts": lambda: task(max_attempts=1)(many(9)(one)),
            "Move it below @many": lambda: task(above(many(9)(one))),
            "must have one parameter": lambda: many(9)(two),
            "below @task": lambda: many(9)(tasks.ordinary),
            "needs the size": lambda: many(one),
            "1000": lambda: many(1001),
            "a list of keys": lambda: many(9, ignore_metadata="request"),
        }
        for message, declare in cases.items():
            with (
                self.subTest(message),
                self.assertRaisesMessage((QueueError, InvalidTask), message),
            ):
                declare()

    def test_ignoring_the_tenant_warns(self):
        with self.assertWarnsMessage(RuntimeWarning, "one tenant"):
            many(9, ignore_metadata=["tenant", "request"])(one)

    def test_several_items_are_no_item(self):
        for call in (tasks.plain.enqueue, tasks.typed.enqueue, tasks.plain.call):
            for value in ([1], (1,), {1}, range(1)):
                with self.assertRaisesMessage(TypeError, "Use enqueue_many()"):
                    call(value)
        self.assertFalse(Job.objects.exists())

    @override_settings(NOBROKER={"MAX_ATTEMPTS": 1})
    def test_check_names_a_queue_with_one_attempt(self):
        found = [one.msg for one in run_checks() if one.id == "nobroker.W091"]
        self.assertTrue([text for text in found if "tests.many.tasks.plain " in text])

    @tag("lengthy")
    def test_check_names_a_gate_that_admits_one_job_at_a_time(self):
        cases = [
            ({"limit": Limit(1)}, True),
            ({"ordered": "index"}, True),
            ({"limit": Limit(2)}, False),
            ({"limit": Limit(1, key="{items}")}, False),
            ({"ordered": "{items}"}, False),
        ]
        for gates, is_named in cases:
            with self.subTest(gates), self.settings(NOBROKER={"GATES": gates}):
                self.assertEqual(self.is_said_to_run_one_by_one(), is_named)

    @override_settings(NOBROKER={"GATES": {"limit": Limit(1)}})
    def test_check_leaves_out_a_forwarded_task(self):
        with mock.patch.object(forwarding, "targets", return_value={"default": "celery"}):
            self.assertFalse(self.is_said_to_run_one_by_one())

    def is_said_to_run_one_by_one(self):
        found = [message.msg for message in run_checks() if message.id == "nobroker.W092"]
        return "tests.many.tasks.plain " in str(found)


class CommandTests(ManyCase, TestCase):
    def say(self, *args):
        output = StringIO()
        call_command("nobroker", *map(str, args), stdout=output, stderr=output)
        return output.getvalue()

    def enqueue_file(self, task, name, text):
        path = Path(self.enterContext(TemporaryDirectory())) / name
        path.write_text(text)
        self.say("enqueue", "--task", task.module_path, "--file", path)

    def test_throttle_warns_if_it_makes_calls_smaller(self):
        throttle = "throttle", "--task", tasks.plain.module_path
        self.assertIn("at most 2 items instead of 10", self.say(*throttle, 2))
        self.assertNotIn("@many", self.say(*throttle, 10))

    def test_rows_of_a_file_are_items(self):
        self.enqueue_file(tasks.of_rows, "stock.csv", "sku,count\nA,4\n")
        self.enqueue_file(tasks.of_rows, "stock.jsonl", '{"sku": "B"}\n{"rows": {"sku": "C"}}\n')
        run_due(raise_errors=True)
        self.assertEqual(calls, [[{"sku": "A", "count": 4}, {"sku": "B"}, {"sku": "C"}]])

    def test_misspelt_column_does_not_turn_ids_into_dictionaries(self):
        for chosen in (tasks.plain, tasks.typed):
            with self.assertRaises(CommandError):
                self.enqueue_file(chosen, "ids.csv", "pk\n1\n")


class ItemTests(ManyCase, TestCase):
    def test_item_is_an_ordinary_argument(self):
        tasks.waits.enqueue(7)
        tasks.waits.enqueue(items=8)
        self.assertEqual(self.rows("subject"), ["thing:7", "thing:8"])
        self.assertEqual(Job.objects.earliest("pk").payload, {"args": [7], "kwargs": {}})

    def test_annotation_of_the_list_converts_each_item(self):
        self.put(tasks.typed, ids := [UUID(int=1), UUID(int=2)])
        run_due(raise_errors=True)
        self.assertEqual(calls, [ids])

    def test_stored_call_that_does_not_fit_waits_and_spares_the_others(self):
        jobs = self.put(tasks.plain, range(4))
        alter(jobs[0], payload_text='{"args": [[1, 2]]}')
        alter(jobs[1], payload_text='{"kwargs": {"shop": 7}}')
        alter(jobs[2], payload_text="7")
        run_due()
        self.assertEqual(calls, [[3]])
        self.assertEqual(
            self.rows("state", "attempts"), [("ready", 0), ("ready", 0), ("dead", 1), ("done", 1)]
        )

    def test_other_backends_pass_a_list_of_one(self):
        self.does(lambda items: {1: "first", 2: Reject()})
        backend = {"BACKEND": f"{FRAMEWORK}.backends.immediate.ImmediateBackend"}
        with override_settings(TASKS={"default": backend}), self.assertLogs(FRAMEWORK, "ERROR"):
            self.assertEqual(tasks.plain.enqueue(1).return_value, "first")
            self.assertEqual(tasks.on_loop.enqueue(1).return_value, "first")
            self.assertEqual(tasks.plain.enqueue(2).status, "FAILED")
        self.assertEqual(calls, [[1], [1], [2]])


class WaitTests(ManyCase, TestCase):
    def test_job_is_due_at_the_next_multiple(self):
        before = timezone.now()
        [job] = self.put(tasks.waits, [1])
        self.assertEqual(job.due_at.timestamp() % 3600, 0)
        self.assertTrue(before <= job.due_at <= timezone.now() + timedelta(hours=1))

    def test_it_yields_to_whatever_else_times_a_job(self):
        later = timezone.now() + timedelta(days=1)
        choices = [
            {"run_after": later},
            {"expires": later},
            {"ordered": "line", "unique": False},
            {"unique": Unique(debounce=5)},
        ]
        for number, options in enumerate(choices):
            [job] = self.put(tasks.waits.using(**options), [number])
            self.assertFalse(job.waits_for_companions, options)

    def test_run_due_skips_it_after_a_short_advance(self):
        self.put(tasks.waits, [1])
        advance(0.001)
        run_due(raise_errors=True)
        self.assertEqual(calls, [[1]])

    @tag("lengthy")
    def test_run_due_skips_it_but_no_other_delay(self):
        self.put(tasks.waits, [1, 2, 2])
        self.put(tasks.waits.using(unique=Unique(debounce=3600)), [3])
        [moved] = self.put(tasks.waits, [4])
        Job.objects.filter(pk=moved.pk).reschedule(timezone.now() + timedelta(days=1))
        self.does(lambda items: {1: len(self.put(tasks.waits, [5]))} if 1 in items else None)
        run_due(raise_errors=True)
        self.assertEqual(calls, [[1, 2], [5]])
