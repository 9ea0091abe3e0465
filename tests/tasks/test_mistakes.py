"""The first mistakes with a task name what to write instead."""

from datetime import date
from decimal import Decimal
from uuid import uuid4

from django.core.exceptions import SynchronousOnlyOperation
from django.template import Context, Template
from django.test import TestCase

from django_nobroker import Worker
from django_nobroker.exceptions import HandlerNotFound
from tests.task_samples import add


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
