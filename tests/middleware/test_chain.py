"""The order of middleware, and what happens when it or its metadata is wrong."""

from contextlib import contextmanager, suppress
from unittest import mock

from django.contrib.auth.models import Group
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.test import TestCase, override_settings, tag
from django.utils import timezone, translation

from django_nobroker import Job, Queue, Snooze, policy
from django_nobroker.exceptions import SerializationError
from tests.support.rows import HOUR, alter
from tests.support.work import Quiet, fresh, states, work

LOCALE = override_settings(NOBROKER={"MIDDLEWARE": ["django_nobroker.middleware.LocaleMiddleware"]})
calls = []


def installed(*names):
    return override_settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.{name}" for name in names]})


class Outer:
    metadata_roles = {"order": "context"}

    def enqueue(self, metadata):
        metadata.setdefault("order", []).append(type(self).__name__)

    @contextmanager
    def run(self, job):
        calls.append(type(self).__name__)
        try:
            yield
        except ValueError as error:
            calls.append(str(error))
            raise
        calls.append(f"/{type(self).__name__}")


class Inner(Outer):
    pass


class Storing:
    metadata_roles = {}
    values = None

    def enqueue(self, metadata):
        metadata.update(self.values())


class Faulty:
    @contextmanager
    def run(self, job):
        if job.payload == "before":
            raise ValueError("before")
        if job.payload == "snooze":
            raise Snooze(HOUR)
        if job.payload != "no yield":
            with suppress(ValueError):
                yield
        if job.payload == "after":
            raise ValueError("after")


class Undecorated:
    def run(self, job):
        yield


class Async:
    async def enqueue(self, metadata):
        pass


@tag("exhaustive", "any-database")
class ChainTests(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        calls.clear()

    @installed("Outer", "Inner")
    def test_first_entry_is_outermost(self):
        Queue().enqueue(1)
        work(lambda job: calls.append(job.metadata["order"]))
        self.assertEqual(calls, ["Outer", "Inner", ["Outer", "Inner"], "/Inner", "/Outer"])

    def test_unusable_middleware_fails_the_check_and_no_job(self):
        job = Queue().enqueue(1)
        for name in ("Missing", "Undecorated", "Async", "calls"):
            with self.subTest(name), installed(name):
                [error] = [found for found in run_checks() if found.id == "nobroker.E013"]
                self.assertIn(name, error.msg)
                with self.assertRaisesMessage(ImproperlyConfigured, name):
                    work(calls.append)
                self.assertEqual(fresh(job).attempts, 0)

    @installed("Storing")
    def test_errors_at_enqueue_reach_the_caller(self):
        for values, kind, text in (
            (lambda self: 1 / 0, ZeroDivisionError, "zero"),
            (lambda self: {"user": object()}, SerializationError, "metadata"),
            (lambda self: {"text": "x" * 9000}, SerializationError, "limit"),
            (lambda self: {"nobroker": 1}, SerializationError, "reserved"),
        ):
            Storing.values = values
            with self.subTest(text), self.assertRaisesMessage(kind, text):
                Queue().enqueue(1)
        self.assertFalse(Job.objects.exists())

    @installed("Faulty")
    def test_errors_in_run_fail_the_attempt(self):
        for payload, text in {"before": "before", "after": "after", "no yield": "yield"}.items():
            with self.subTest(payload):
                job = Queue().enqueue(payload, max_attempts=1)
                work(lambda job: calls.append(job.payload))
                self.assertEqual(states(job), ["dead"])
                self.assertIn(text, fresh(job).last_error)
        self.assertEqual(calls, ["after"])

    @installed("Faulty")
    def test_snooze_costs_no_attempt(self):
        job = Queue().enqueue("snooze")
        work(calls.append)
        self.assertEqual((states(job), fresh(job).attempts, calls), (["ready"], 0, []))

    @installed("Outer", "Faulty")
    def test_an_error_cannot_be_suppressed(self):
        def handler(job):
            raise ValueError("undone")

        job = Queue().enqueue(1, max_attempts=1)
        work(handler)
        self.assertEqual((states(job), calls), (["dead"], ["Outer", "undone"]))

    @installed("Faulty")
    def test_error_after_an_atomic_commit_is_only_logged(self):
        job = Queue().enqueue("after")
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            work(policy(atomic=True)(lambda job: Group.objects.create(name="kept")))
        self.assertEqual((states(job), Group.objects.count()), (["done"], 1))
        self.assertIn("ValueError: after", logs.output[0])

    @LOCALE
    def test_invalid_column_fails_that_job_only(self):
        *broken, good = Queue().enqueue_many(range(3), max_attempts=1)
        for job, text in zip(broken, ["{", "[]"], strict=True):
            alter(job, metadata_text=text)
        work(calls.append)
        self.assertEqual(states(*broken, good), ["dead", "dead", "done"])
        for job in broken:
            self.assertIn(f"metadata of {job}", fresh(job).last_error)

    @LOCALE
    def test_language_and_time_zone_follow_the_job(self):
        for language, zone in (("de", "Asia/Tokyo"), ("fr", timezone.get_fixed_timezone(-90))):
            with translation.override(language), timezone.override(zone):
                Queue().enqueue(1)
        work(lambda job: calls.append(f"{translation.get_language()} {timezone.localtime():%z}"))
        self.assertEqual(calls, ["de +0900", "fr -0130"])


@installed("Storing")
class OnCommitTests(TestCase):
    def test_metadata_is_that_of_the_call_even_if_it_is_mutated_before_the_commit(self):
        context = {"tenant": "first"}
        self.enterContext(mock.patch.object(Storing, "values", lambda self: {"context": context}))
        with self.captureOnCommitCallbacks(execute=True):
            Queue().enqueue_on_commit(1)
            context["tenant"] = "second"
        self.assertEqual(Job.objects.get().metadata, {"context": {"tenant": "first"}})
