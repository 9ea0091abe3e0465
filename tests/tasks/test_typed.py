"""@policy(typed=True): the row holds JSON, and the task receives the annotated types."""

from __future__ import annotations

import enum
import functools
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, NewType, Optional, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

from django.db import models
from django.test import TestCase, override_settings, tag
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from django_nobroker import Job, policy
from django_nobroker.reports.deploy_check import unrunnable
from django_nobroker.tasks.framework import task
from django_nobroker.tasks.typed import parameters
from django_nobroker.testing import JobAssertions, run_due
from tests.support.rows import insert

if TYPE_CHECKING:
    from django_nobroker.tasks.framework import TaskContext

KEY = UUID(int=7)
DAY = date(2030, 1, 2)
OrderKey = NewType("OrderKey", UUID)
Size = models.TextChoices("Size", "S L")
Fit = models.TextChoices("Fit", "S")
Level = models.IntegerChoices("Level", "LOW HIGH")
Mode = enum.Flag("Mode", "READ WRITE")
Odd = enum.Enum("Odd", {"PAIR": (1, 2), "NOTHING": None, "DAY": DAY, "HALF": 0.5})
received = []


@task
@policy(typed=True)
def everything(
    key: UUID | None = None,
    moment: datetime | None = None,
    day: Optional[date] = None,  # noqa: UP045
    clock: time | None = None,
    span: timedelta | None = None,
    price: Annotated[Decimal, "net"] | None = None,
    size: Size | None = None,
    level: Level | None = None,
    mode: Mode | None = None,
    odd: Odd | None = None,
    keys: list[OrderKey | None] | None = None,
    weeks: Sequence[tuple[date, ...]] | None = None,
    sizes: set[Size] | None = None,
    prices: dict[str, Decimal] | None = None,
    text: str | None = None,
):
    received.append(dict(locals()))


def passing_on(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@task
@policy(typed=True)
@passing_on
def variadic(key: UUID, /, plain, *days: date, price: Decimal, **spans: timedelta):
    received.append((key, plain, days, price, spans))


@task(takes_context=True)
@policy(typed=True)
async def with_context(context: TaskContext, key: UUID):
    received.append((context.task_result.args, key))


@task
def untyped(key: UUID):
    received.append(key)


ZONES = st.none() | st.integers(-1439, 1439).map(lambda n: timezone(timedelta(minutes=n)))
VALUES = {
    "key": st.uuids(),
    "moment": st.datetimes(timezones=ZONES).map(lambda value: value.replace(fold=0)),
    "day": st.dates(),
    "clock": st.times(timezones=ZONES).map(lambda value: value.replace(fold=0)),
    "span": st.timedeltas() | st.sampled_from([timedelta.min, timedelta.max]),
    "price": st.decimals(),
    "size": st.sampled_from(Size),
    "level": st.sampled_from(Level),
    "mode": st.integers(0, 3).map(Mode),
    "odd": st.sampled_from(Odd),
    "keys": st.lists(st.none() | st.uuids(), max_size=3),
    "weeks": st.lists(st.lists(st.dates(), max_size=2).map(tuple), max_size=2),
    "sizes": st.sets(st.sampled_from(Size), max_size=1),
    "prices": st.dictionaries(st.sampled_from("ab"), st.decimals()),
    "text": st.uuids().map(str),
}


@tag("any-database")
class TypedTests(JobAssertions, TestCase):
    def setUp(self):
        received.clear()

    @tag("exhaustive")
    def test_typed_arguments_round_trip(self):
        sent = []

        @seed(1)
        @settings(
            max_examples=150, deadline=None, database=None, suppress_health_check=[*HealthCheck]
        )
        @given(st.tuples(*(values | st.none() for values in VALUES.values())))
        def enqueue(values):
            named = dict(zip(VALUES, values, strict=True))
            everything.enqueue(*values)
            everything.enqueue(**named)
            sent.extend([named, named])

        enqueue()
        run_due()
        for found, expected in zip(received, sent, strict=True):
            # repr() also compares types, offsets, trailing zeros and NaN.
            self.assertEqual(repr(found), repr(expected))

    def test_row_holds_plain_json(self):
        everything.enqueue(KEY, day=DAY, price=Decimal("1.50"), level=Level.HIGH)
        kwargs = {"day": "2030-01-02", "price": "1.50", "level": 2}
        self.assertEqual(Job.objects.get().payload, {"args": [str(KEY)], "kwargs": kwargs})
        self.assertEnqueued(everything, args=[KEY], count=1)
        self.assertEnqueued(everything, args=[UUID(int=8)], count=0)

    def test_ambiguous_local_time_keeps_its_instant(self):
        moment = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
        everything.enqueue(moment=moment)
        run_due()
        self.assertEqual(received[0]["moment"], moment.astimezone(UTC))

    def test_every_kind_of_parameter_is_converted_below_a_decorator(self):
        variadic.enqueue(str(KEY), "2030-01-02", DAY, DAY, price=3, key=timedelta(1))
        run_due()
        self.assertEqual(received, [(KEY, "2030-01-02", (DAY, DAY), 3, {"key": timedelta(1)})])

    def test_async_task_with_context_gets_typed_arguments(self):
        with_context.enqueue(KEY)
        run_due()
        self.assertEqual(received, [([str(KEY)], KEY)])

    @override_settings(TASKS={"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}})
    def test_immediate_backend_converts_typed_arguments(self):
        with_context.enqueue(KEY)
        self.assertEqual(received, [([str(KEY)], KEY)])

    def test_postponed_annotation_names_a_type_parameter(self):
        def function(item): ...

        # As `def function[T](item: T)` sets them from Python 3.12 on.
        function.__annotations__, function.__type_params__ = {"item": "T"}, (TypeVar("T"),)
        self.assertEqual(parameters(function, False)["item"], ("item", None))

    def test_annotations_are_ignored_without_typed(self):
        self.assertRaises(TypeError, untyped.enqueue, KEY)
        untyped.enqueue(str(KEY))
        run_due()
        self.assertEqual(received, [str(KEY)])

    def test_wrong_value_is_refused(self):
        wrong = {
            "key": 7,
            "day": datetime.now(UTC),
            "moment": DAY,
            "clock": time(1, tzinfo=ZoneInfo("Europe/Berlin")),
            "span": "",
            "price": 0.1,
            "size": Fit.S,
            "keys": KEY,
            "sizes": "S",
            "prices": [1],
        }
        for name, value in wrong.items():
            with self.subTest(name), self.assertRaisesMessage(TypeError, f"parameter '{name}'"):
                everything.enqueue(**{name: value})
        self.assertRaises(TypeError, with_context.enqueue, None)
        self.assertNothingEnqueued()

    def test_stored_value_that_no_longer_fits_is_a_dead_letter(self):
        names = [name for name in VALUES if name != "text"]
        for name in names:
            insert(f'{{"kwargs": {{"{name}": "hunter2"}}}}', task=everything.module_path)
        self.assertEqual(len([*unrunnable("default")]), len(names))
        run_due()
        for name, job in zip(names, Job.objects.order_by("id"), strict=True):
            self.assertEqual((job.state, job.attempts), ("dead", 1))
            self.assertIn(f"parameter '{name}'", job.last_error)
            self.assertNotIn("hunter2", job.last_error)
        self.assertEqual(received, [])
