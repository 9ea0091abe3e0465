"""The first mistakes with a task name what to write instead."""

import warnings
from dataclasses import replace
from datetime import date
from decimal import Decimal
from functools import wraps
from unittest import mock
from uuid import uuid4

import django
from asgiref.sync import async_to_sync
from django.conf import global_settings, settings
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation
from django.db import transaction
from django.template import Context, Template
from django.test import TestCase

from django_nobroker import Job, Worker, backend, policy, schedule, task, tasks
from django_nobroker.exceptions import HandlerNotFound, NotATask, QueueError
from django_nobroker.models import Schedule
from django_nobroker.policies import ATTRIBUTE, policy_of
from django_nobroker.tasks import FRAMEWORK
from django_nobroker.tasks.framework import InvalidTask
from tests.task_samples import add

IMMEDIATE = {"BACKEND": f"{FRAMEWORK}.backends.immediate.ImmediateBackend"}


class MistakeTests(TestCase):
    def test_celery_methods_name_enqueue(self):
        for name in ("delay", "apply_async"):
            with self.assertRaisesRegex(AttributeError, rf"'{name}'. Use add\..*enqueue\(\)"):
                getattr(add, name)

    async def test_sync_enqueue_in_async_code_names_the_async_method(self):
        with self.assertRaisesMessage(SynchronousOnlyOperation, "await add.aenqueue()"):
            add.enqueue(1)
        with self.assertRaisesMessage(SynchronousOnlyOperation, "aenqueue_many()"):
            add.enqueue_many([([1], {}), ([2], {})])

    def test_task_is_not_callable(self):
        self.assertFalse(callable(add))

    def test_template_reads_the_attributes_of_a_task(self):
        self.assertEqual(Template("{{ task.name }}").render(Context({"task": add})), "add")

    def test_task_is_refused_as_a_handler(self):
        with self.assertRaises(HandlerNotFound):
            Worker("default", add)

    def test_typed_is_named_only_for_values_that_it_converts(self):
        for value in (uuid4(), date(2030, 1, 1), [Decimal(1)]):
            with self.assertRaisesMessage(TypeError, "typed=True"):
                add.enqueue(value)
        with self.assertRaises(TypeError) as caught:
            add.enqueue(object())
        self.assertNotIn("typed", str(caught.exception))

    def test_max_retries_names_the_highest_number_of_attempts(self):
        with self.assertRaisesMessage(TypeError, "For no limit, pass the highest number, 32767"):
            task(max_retries=None)

    def test_refused_queue_names_the_missing_tasks_setting(self):
        with self.settings(TASKS=getattr(global_settings, "TASKS", {"default": IMMEDIATE})):
            if django.VERSION < (6, 0):
                del settings.TASKS
            with self.assertRaisesRegex(InvalidTask, "'emails'.*no TASKS setting.*NobrokerBackend"):
                task(queue_name="emails")(add.func)

    def test_refused_queue_names_the_list_of_queues(self):
        with self.settings(TASKS={"default": {"BACKEND": backend.NAME}}):
            with self.assertRaisesMessage(InvalidTask, "Add it to TASKS['default']['QUEUES']"):
                add.using(queue_name="emails")
            with self.assertRaises(InvalidTask) as caught:
                add.using(queue_name="emails", priority=101)
        self.assertNotIn("QUEUES", str(caught.exception))

    def test_path_that_is_no_task_names_the_next_step(self):
        for path, advice in (
            (f"{__name__}.below_atomic", "Swap the decorators"),
            (f"{__name__}.below_wrapper", "Swap the decorators"),
            (f"{__name__}.as_dry_run", "Decorate the function with @task"),
            ("tests.task_samples", "is a module"),
        ):
            with self.subTest(path), self.assertRaisesMessage(NotATask, advice):
                tasks.find(path)


@task(max_attempts=3)
def send_invoices(dry_run=False):
    return dry_run


def as_dry_run(function):
    @wraps(function)
    def wrapper():
        return function(dry_run=True)

    return wrapper


@task
@as_dry_run
def send_reminders(dry_run=False):
    return dry_run


@transaction.atomic
@task
def below_atomic():
    pass


@as_dry_run
@task
def below_wrapper():
    pass


class SecondTaskTests(TestCase):
    def test_declared_task_that_wraps_the_function_of_another_is_refused(self):
        once = as_dry_run(send_invoices.func)
        for wrapper in (once, transaction.atomic(once)):
            with self.assertRaisesMessage(InvalidTask, "run that task without the wrapper"):
                task(wrapper).enqueue()

    def test_copy_that_a_library_has_wrapped_is_enqueued_with_a_warning(self):
        with self.assertWarnsMessage(RuntimeWarning, "run that task without the wrapper"):
            replace(send_invoices, func=as_dry_run(send_invoices.func)).enqueue()
        self.assertEqual(Job.objects.filter(task=send_invoices).count(), 1)

    def test_copy_that_a_library_has_wrapped_is_scheduled_with_a_warning(self):
        monitored = replace(send_invoices, func=as_dry_run(send_invoices.func))
        with self.assertWarnsMessage(RuntimeWarning, "run that task without the wrapper"):
            schedule("invoices", monitored, every=60)
        self.assertEqual(Schedule.objects.get().task, send_invoices.module_path)
        with self.assertRaisesMessage(QueueError, "cannot store the options of using()"):
            schedule("invoices", monitored.using(priority=5), every=60)

    def test_decorated_function_and_second_task_of_the_same_function_are_accepted(self):
        send_reminders.enqueue()
        task(queue_name="other")(send_invoices.func).enqueue()
        self.assertEqual(Job.objects.count(), 2)

    def test_task_is_accepted_while_its_path_is_patched(self):
        original = send_invoices
        for replacement in (mock.Mock(), add):
            with mock.patch(original.module_path, replacement):
                original.using(priority=1).enqueue()
        self.assertEqual(Job.objects.count(), 2)

    def test_second_task_cannot_change_the_policy_of_the_first(self):
        with self.assertRaisesMessage(TypeError, f"change the task {__name__}.send_invoices"):
            task(max_attempts=3, timeout=5)(send_invoices.func)
        self.assertIsNone(policy_of(send_invoices.func).timeout)

    def test_policy_for_an_existing_task_warns(self):
        function = send_invoices.func
        with (
            mock.patch.object(function, ATTRIBUTE, policy_of(function)),
            self.assertWarnsMessage(RuntimeWarning, f"change the task {__name__}.send_invoices"),
        ):
            policy(max_attempts=1)(function)

    def test_repeating_the_policy_of_an_existing_task_does_not_warn(self):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            task(max_attempts=3, priority=1)(send_invoices.func)
        self.assertEqual(caught, [])


class MissingSettingTests(TestCase):
    def test_every_enqueue_is_refused_without_the_tasks_setting(self):
        with self.settings(TASKS={"default": IMMEDIATE}):
            self.assertEqual(send_reminders.enqueue().status, "SUCCESSFUL")
            settings.TASKS = getattr(global_settings, "TASKS", None)
            for enqueue in (
                send_reminders.enqueue,
                send_reminders.enqueue_on_commit,
                async_to_sync(send_reminders.aenqueue),
                lambda: send_reminders.enqueue_many([([], {})]),
            ):
                with self.assertRaisesMessage(ImproperlyConfigured, "Add to your settings: TASKS"):
                    enqueue()
