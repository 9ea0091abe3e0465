"""A value that is ignored or can never match is refused, or gets a warning if nothing is lost."""

import warnings
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

from django.core.checks import run_checks
from django.db.models import Case, F, Q, Value, When
from django.http import QueryDict
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import BackoffPolicy, Job, Queue, QueueError, SerializationError, policy, task
from django_nobroker.backend import NAME, NobrokerBackend
from django_nobroker.models import DeadLetter, State
from django_nobroker.testing import enqueued
from tests.task_samples import echo


class OwnBackoff(BackoffPolicy): ...


class OwnBackend(NobrokerBackend): ...


@policy(max_attempts=3)
def three_times(job): ...


@policy(forward_to="other")
def forwarded(job): ...


def sample(): ...


@tag("any-database")
class WarningTests(TestCase):
    @contextmanager
    def warns(self, *texts):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", RuntimeWarning)
            yield
        caught = [one for one in caught if one.category is RuntimeWarning]
        for one, text in zip(caught, texts, strict=True):
            self.assertIn(text, str(one.message))
            self.assertEqual(one.filename, __file__)

    def test_query_dict_is_refused_whatever_it_holds(self):
        for query in ("", "users=11", "users=11&users=12"):
            form = QueryDict(query)
            for value in (form, {"forms": [form]}):
                with self.assertRaisesMessage(SerializationError, "each key in a QueryDict"):
                    echo.enqueue(value)
            self.assertEqual(echo.enqueue(dict(form.lists())).args, [dict(form.lists())])

    def test_default_max_delay_grows_to_the_base(self):
        for backoff in ({"base": 3600}, BackoffPolicy(base=3600)):
            self.assertEqual(Queue(backoff=backoff).options.backoff.ceiling(1), 3600)
        self.assertEqual(BackoffPolicy(base=60).ceiling(20), 300)
        self.assertEqual(replace(BackoffPolicy(), base=900).ceiling(1), 900)

    def test_chosen_max_delay_below_the_base_is_refused(self):
        with self.assertRaisesMessage(QueueError, "max_delay would cut every wait to 300"):
            policy(backoff={"base": 900, "max_delay": 300})

    def test_unused_last_wait_warns_once(self):
        self.addCleanup(vars(sample).clear)
        waits, advice = [5, 300, 1800], "Set max_attempts to 4"
        for attempts in (2, 3):
            with self.warns(advice):
                policy(backoff=waits, max_attempts=attempts)
        with self.warns(advice):
            task(max_attempts=3)(policy(backoff=waits)(sample))
        vars(sample).clear()
        with self.warns(advice):
            task(timeout=5)(policy(backoff=waits, max_attempts=3)(sample))
        with self.warns(advice):
            Queue(backoff=waits, max_attempts=3)

    def test_overruled_retry_on_warns(self):
        with self.warns("ConnectionError is in retry_on"):
            policy(retry_on=(KeyError, ConnectionError), dead_on=OSError)

    def test_deliberate_policies_are_quiet(self):
        with self.warns():
            policy(backoff={"base": 300})
            policy(backoff={"base": 60, "max_delay": 0})
            policy(backoff=OwnBackoff(base=3600))
            policy(backoff=[5, 3600], max_attempts=3)
            policy(backoff=[5, 3600], max_attempts=1)
            policy(dead_on=BaseException)
            policy(retry_on=OSError, dead_on=FileNotFoundError)
            policy(retry_on=(OSError, KeyError), dead_on=KeyError)

    def test_impossible_lookup_is_refused(self):
        for condition, text in (
            (Q(state="running"), "'leased' (running)"),
            (~Q(state="READY"), "'READY'"),
            (Q(state__in=["ready", "failed", "scheduled"]), "'failed'"),
            (Q(queue=Queue()), "name of the queue"),
            (Q(error_class=OSError), "'builtins.OSError'"),
        ):
            with self.subTest(condition), self.assertRaisesMessage(QueueError, text):
                Job.objects.filter(condition)
        self.assertRaises(QueueError, enqueued, state="scheduled")
        self.assertRaises(QueueError, DeadLetter.objects.filter, state="failed")

    def test_possible_lookups_are_quiet(self):
        Queue().enqueue(1)
        shown = Case(When(state="ready", then=Value("due")), output_field=Job.state.field)
        for condition in (
            Q(state__in=[*State, *State.values, None, ""]),
            Q(state__in=iter(["ready"])),
            Q(state__in=Job.objects.values("state")),
            Q(state=F("state"), state__startswith="re", state__iexact="ready"),
            Q(shown="due"),
        ):
            with self.subTest(condition), self.warns():
                self.assertEqual(Job.objects.alias(shown=shown).filter(condition).count(), 1)


class CheckTests(SimpleTestCase):
    def said(self, **settings):
        ids = ("nobroker.W012", "nobroker.E003", "nobroker.E015", "nobroker.E027")
        with self.settings(**settings):
            return [str(message) for message in run_checks() if message.id in ids]

    def test_unused_last_wait_is_reported_where_it_is_set(self):
        queues = {"a": {"MAX_ATTEMPTS": 2}, "b": {"BACKOFF": [1, 2, 3], "MAX_ATTEMPTS": 3}}
        [queue] = self.said(NOBROKER={"BACKOFF": [5, 300], "QUEUES": queues})
        self.assertRegex(queue, r"\['b'\]\['BACKOFF'\] is never used.*Set MAX_ATTEMPTS to 4")

    def test_retention_that_looks_like_days_is_refused_where_it_is_set(self):
        queues = {"a": {}, "b": {"KEEP_DONE": 366}}
        project, queue = self.said(NOBROKER={"KEEP_DEAD": 90, "QUEUES": queues})
        self.assertIn("timedelta(days=90)", project)
        self.assertIn("['b']['KEEP_DONE'] is 366, which could be days or seconds", queue)

    @tag("lengthy")
    def test_deliberate_retention_is_accepted(self):
        for value in (None, 0, 367, timedelta(seconds=90)):
            self.assertEqual(self.said(NOBROKER={"KEEP_DONE": value}), [])

    def test_task_option_on_a_handler_is_reported(self):
        for name, text in (("three_times", "Set MAX_ATTEMPTS"), ("forwarded", "forward_to")):
            [said] = self.said(NOBROKER={"HANDLER": f"{__name__}.{name}", "QUEUES": {"a": {}}})
            self.assertIn(text, said)
        agreeing = {"HANDLER": f"{__name__}.three_times", "MAX_ATTEMPTS": 3}
        self.assertEqual(self.said(NOBROKER=agreeing), [])

    def test_key_beside_backend_names_its_place(self):
        for key, text in (
            ("MAX_ATTEMPTS", "NOBROKER['MAX_ATTEMPTS']"),
            ("DATABASE", "['OPTIONS']['DATABASE']"),
            ("queues", "Valid keys"),
        ):
            [said] = self.said(TASKS={"default": {"BACKEND": NAME, "QUEUES": [], key: 1}})
            self.assertIn(text, said)

    def test_backend_subclass_may_have_its_own_keys(self):
        own = {"BACKEND": f"{__name__}.OwnBackend", "QUEUES": [], "REGION": "eu"}
        self.assertEqual(self.said(TASKS={"default": own}), [])
