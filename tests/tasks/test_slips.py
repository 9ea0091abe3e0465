"""Slips that are easy to make with a first task."""

import io
from contextlib import redirect_stderr

from django.core.management import CommandError, call_command, load_command_class
from django.test import TestCase, tag
from django.utils import timezone

from django_nobroker import Job, Queue, QueueError, Retry, SerializationError, policy, task
from django_nobroker.testing import enqueued, run_due


@task
def resize(context, width):
    pass


@task(typed=True)
def give(index: int):
    return [Retry(), Job()][index]


@tag("any-database")
class SlipTests(TestCase):
    def test_missing_context_names_takes_context(self):
        with self.assertRaisesMessage(TypeError, "@task(takes_context=True)"):
            resize.enqueue(100)

    def test_backoff_in_seconds_shows_the_dictionary(self):
        with self.assertRaisesMessage(QueueError, '{"base": 60}'):
            policy(backoff=60)(lambda job: None)

    def test_enqueued_finds_a_task_by_its_path(self):
        result = resize.enqueue(None, 100)
        self.assertEqual([str(job.id) for job in enqueued(resize.module_path)], [result.id])

    def test_option_in_enqueue_names_using(self):
        for name in ("run_after", "eta"):
            for one, args in ((resize, [None, 1]), (give, [0])):
                with self.assertRaisesMessage(TypeError, "using(run_after=...)"):
                    one.enqueue(*args, **{name: timezone.now()})

    def test_retries_says_plus_one(self):
        with self.assertRaisesRegex(TypeError, "max_attempts.*plus one"):
            task(retries=3)

    def test_unstorable_return_value_says_what_happened(self):
        for index, text in enumerate(["`raise Retry(...)`", "has done its work"]):
            give.enqueue(index)
            with self.assertLogs("django_nobroker"), self.assertRaisesMessage(TypeError, text):
                run_due(raise_errors=True)

    def test_function_as_a_payload_names_task(self):
        for value in (resize, resize.func):
            with self.assertRaisesMessage(SerializationError, "@task"):
                Queue().enqueue(value)

    def test_misplaced_queue_names_the_right_command(self):
        for line, text in (
            ("nobroker_work high default", "-q high"),
            ("nobroker work high default", "-q high"),
            ("nobroker -q emails work", "nobroker work ..."),
        ):
            words = line.split()
            with redirect_stderr(io.StringIO()) as said, self.assertRaisesMessage(SystemExit, "2"):
                load_command_class("django_nobroker", words[0]).run_from_argv(["manage.py", *words])
            self.assertIn(text, said.getvalue())
        with self.assertRaisesMessage(CommandError, "-q high") as caught:
            call_command("nobroker_work", "high", verbosity=0)
        self.assertEqual(caught.exception.returncode, 2)
