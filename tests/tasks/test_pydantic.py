"""@task(pydantic=True): an argument arrives as it was given, or enqueue() refuses it."""

import dataclasses
import re
import sys
import traceback
from collections.abc import Iterable
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from unittest import mock
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
from asgiref.sync import async_to_sync
from django.core.checks import run_checks
from django.test import TestCase, tag
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, SecretStr

import django_nobroker
from django_nobroker import Job, QueueError, task
from django_nobroker.reports.deploy_check import unrunnable
from django_nobroker.tasks import FRAMEWORK, typed
from django_nobroker.testing import JobAssertions, run_due
from tests.support.rows import alter
from tests.support.work import Quiet

TAGS = {"runtime"}
SECRET = "hunter2"
DAY = date(2030, 1, 2)
received = []


class Order(BaseModel, extra="forbid"):
    number: int = Field(alias="orderNumber")
    price: Decimal = Decimal("1.10")
    note: str | None = None

    @pydantic.computed_field
    def double(self) -> Decimal:
        return self.price * 2


class RushOrder(Order):
    fee: int = 5


class Login(BaseModel):
    key: SecretStr


class Draft(BaseModel):
    text: str = Field("", exclude=True)


class Strict(BaseModel, strict=True):
    at: datetime
    key: UUID = Field(default_factory=uuid4)


class Cents(BaseModel):
    amount: Annotated[int, AfterValidator(lambda amount: amount * 100)]


class Card(BaseModel):
    number: str

    @pydantic.field_validator("number")
    @classmethod
    def refuse(cls, number):
        raise ValueError(f"{number} is wrong")


class Unfinished(BaseModel):
    part: "Missing"  # noqa: F821


class Message(BaseModel):
    content: str | Iterable[dict]


@dataclasses.dataclass
class Visit:
    on: date


@task(pydantic=True)
def take(
    order: Order = None,
    orders: dict[int, list[Order]] | None = None,
    login: Login | None = None,
    draft: Draft | None = None,
    strict: Strict | None = None,
    cents: Cents | None = None,
    card: Card | None = None,
    visit: Visit | None = None,
    count: Annotated[int, Field(gt=0)] = 1,
    data: bytes = b"",
    ratio: float | None = None,
    options: dict[str, Any] | None = None,
    at: datetime | None = None,
    naive: Annotated[datetime, PlainSerializer(lambda at: at.replace(tzinfo=None))] | None = None,
    rounded: Annotated[datetime, PlainSerializer(lambda at: at.replace(second=0))] | None = None,
    plain=None,
):
    received.append(dict(locals()))


@task(pydantic=True, takes_context=True)
async def double(context, order: Order) -> Order:
    return RushOrder(orderNumber=order.number * 2)


@task(pydantic=True)
def log_in(is_valid: bool) -> Login:
    return {"key": SECRET} if is_valid else {"key": [SECRET]}


@task
def untyped(order): ...


def forget_annotations():
    typed.parameters.cache_clear()
    typed._result_codec.cache_clear()


@tag("any-database")
class PydanticTestCase(Quiet, JobAssertions, TestCase):
    def setUp(self):
        super().setUp()
        received.clear()


class ArgumentTests(PydanticTestCase):
    def test_arguments_arrive_as_given(self):
        given = {
            "order": Order(orderNumber=7),
            "orders": {1: [Order(orderNumber=8, price="0.10")]},
            "draft": Draft(),
            "strict": Strict(at=datetime(2030, 1, 2, tzinfo=UTC)),
            "visit": Visit(DAY),
            "data": b"abc",
            "plain": {"a": [1]},
        }
        take.enqueue(**given)
        self.assertEnqueued(take, kwargs=given)
        run_due(raise_errors=True)
        self.assertEqual({name: received[0][name] for name in given}, given)

    def test_stored_by_field_name_without_computed_fields(self):
        for given in (Order(orderNumber=7), {"orderNumber": 7}, {"number": 7}):
            self.assertEqual(take.enqueue(given).args, [{"number": 7, "price": "1.10"}])

    def test_none_by_default_stays_unset(self):
        take.enqueue(orders={1: [Order(orderNumber=1), Order(orderNumber=2, note=None)]})
        run_due(raise_errors=True)
        is_set = ["note" in order.model_fields_set for order in received[0]["orders"][1]]
        self.assertEqual(is_set, [False, True])

    def test_none_is_accepted_where_it_is_the_default(self):
        self.assertEqual(take.enqueue(None).args, [None])

    def assert_refused(self, message, **arguments):
        with self.subTest(message), self.assertRaisesRegex(TypeError, message) as caught:
            take.enqueue(**arguments)
        self.assertNotIn(SECRET, "".join(traceback.format_exception(caught.exception)))
        self.assertNothingEnqueued()

    def test_argument_that_would_change_is_refused(self):
        self.assert_refused(
            "Order instead of a RushOrder at 1.0", orders={1: [RushOrder(orderNumber=1)]}
        )
        self.assert_refused("'login' has a secret at key", login=Login(key=SECRET))
        self.assert_refused("'login' has a secret at key", login={"key": SECRET})
        self.assert_refused("another value at text", draft=Draft(text=SECRET))
        self.assert_refused("another value at amount", cents=Cents(amount=5))
        self.assert_refused("another value at on", options={"on": DAY})
        self.assert_refused("another value at the top level", ratio=float("nan"))
        self.assert_refused("cannot be written as JSON", data=b"\xff" + SECRET.encode())

    def test_time_in_a_repeated_hour_arrives_as_the_same_moment_or_is_refused(self):
        berlin = ZoneInfo("Europe/Berlin")
        times = [datetime(2027, 10, 31, 2, 30, 5, tzinfo=berlin, fold=fold) for fold in (0, 1)]
        self.assert_refused("'naive' would arrive with another value", naive=times[1])
        self.assert_refused("'rounded' would arrive with another value", rounded=times[1])
        for at in times:
            take.enqueue(at=at, strict=Strict(at=at))
        run_due(raise_errors=True)
        moments = [(call["at"].timestamp(), call["strict"].at.timestamp()) for call in received]
        self.assertEqual(moments, [(at.timestamp(), at.timestamp()) for at in times])

    def test_error_has_path_and_code_but_no_input(self):
        self.assert_refused(r"take: .*'order' .* int_parsing at number", order={"number": SECRET})
        self.assert_refused("value_error at number", card={"number": SECRET})
        self.assert_refused("greater_than at the top level", count=0)
        changed = Order(orderNumber=1)
        changed.number = SECRET
        self.assert_refused("its JSON is not valid: int_parsing at number", order=changed)

    def test_task_without_the_option_advises_it(self):
        with self.assertRaisesMessage(TypeError, "pydantic=True"):
            untyped.enqueue(Order(orderNumber=1))

    def test_payload_that_worker_cannot_validate_is_postponed(self):
        take.enqueue(Order(orderNumber=1))
        job = Job.objects.get()
        alter(job, payload_text=f'{{"args": [{{"number": "{SECRET}"}}]}}')
        self.assertIn("int_parsing at number", str(list(unrunnable("default"))))
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            run_due()
        job.refresh_from_db()
        self.assertEqual((job.state, job.attempts, received), ("ready", 0, []))
        self.assertIn("'order' is not valid: int_parsing at number", logs.output[0])
        self.assertNotIn(SECRET, f"{logs.output} {job.last_error}")


class ResultTests(PydanticTestCase):
    def test_result_is_json_and_may_be_lossy(self):
        results = [double.enqueue(Order(orderNumber=2)), log_in.enqueue(True)]
        run_due(raise_errors=True)
        for result in results:
            result.refresh()
        self.assertEqual(results[0].return_value, {"number": 4, "price": "1.10"})
        self.assertEqual(results[1].return_value, {"key": "**********"})

    def test_invalid_result_fails_permanently(self):
        log_in.enqueue(False)
        run_due()
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts), ("dead", 1))
        self.assertIn("the return value is not valid: string_type at key", job.last_error)
        self.assertNotIn(SECRET, job.last_error)

    def test_any_error_of_the_results_validator_is_permanent(self):
        forget_annotations()
        self.addCleanup(forget_annotations)
        broken = Annotated[dict, AfterValidator(lambda login: {}[login["key"]])]
        self.enterContext(mock.patch.dict(log_in.func.__annotations__, {"return": broken}))
        log_in.enqueue(True)
        run_due()
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts), ("dead", 1))
        self.assertIn("a validator raise KeyError", job.last_error)
        self.assertNotIn(SECRET, job.last_error)

    def test_unusable_return_annotation_is_refused_before_the_work(self):
        forget_annotations()
        self.enterContext(mock.patch.dict(log_in.func.__annotations__, {"return": Unfinished}))
        with self.assertRaisesRegex(QueueError, "its return value cannot be used.*Missing"):
            log_in.enqueue(True)

    def test_immediate_backends_convert_too(self):
        for backend in ("django_nobroker.testing", f"{FRAMEWORK}.backends.immediate"):
            tasks = {"default": {"BACKEND": f"{backend}.ImmediateBackend"}}
            with self.subTest(backend), self.settings(TASKS=tasks):
                result = double.enqueue(Order(orderNumber=2))
                self.assertEqual(result.return_value, {"number": 4, "price": "1.10"})

    def test_acall_converts_the_result_only_for_another_backend(self):
        self.assertEqual(async_to_sync(log_in.acall)(True), {"key": SECRET})
        tasks = {"default": {"BACKEND": f"{FRAMEWORK}.backends.dummy.DummyBackend"}}
        with self.settings(TASKS=tasks):
            self.assertEqual(async_to_sync(log_in.acall)(True), {"key": "**********"})


class IterableTests(PydanticTestCase):
    def errors(self, annotations):
        forget_annotations()
        self.addCleanup(forget_annotations)
        with mock.patch.dict(take.func.__annotations__, annotations):
            return [message.msg for message in run_checks() if message.id == "nobroker.E054"]

    def test_iterable_in_a_union_fails_the_check(self):
        for name in ("return", "plain"):
            [message] = self.errors({name: list[Message]})
            self.assertRegex(message, f"take has pydantic=True.*'{name}' has an Iterable")

    def test_default_that_looks_like_a_schema_is_accepted(self):
        class Form(BaseModel):
            field: dict = {"type": "union", "choices": None}

        self.assertEqual(self.errors({"plain": Form}), [])

    def test_other_iterables_and_unions_are_accepted(self):
        annotations = {"return": Iterable[int] | None, "plain": str | list[dict]}
        self.assertEqual(self.errors(annotations), [])


class ExtraTests(PydanticTestCase):
    def test_only_the_converter_imports_pydantic(self):
        statement = re.compile(r"^ *(from|import) pydantic", re.MULTILINE)
        files = Path(django_nobroker.__file__).parent.rglob("*.py")
        found = [file.name for file in files if statement.search(file.read_text("utf-8"))]
        self.assertEqual(found, ["with_pydantic.py"])

    def test_missing_or_old_pydantic_is_named_and_costs_no_attempt(self):
        take.enqueue({"number": 1})
        forget_annotations()
        for patch in (
            mock.patch.dict(sys.modules, pydantic=None),
            mock.patch.object(pydantic, "VERSION", "2.10.6"),
        ):
            with mock.patch.dict(sys.modules), patch:
                sys.modules.pop("django_nobroker.tasks.with_pydantic", None)
                with self.assertRaisesMessage(QueueError, "with its pydantic extra"):
                    take.enqueue({"number": 1})
                run_due()
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts), ("ready", 0))
        self.assertIn("needs Pydantic 2.11 or newer", job.last_error)
