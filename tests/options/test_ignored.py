"""A value that is ignored, cut or can never match gets one warning, and keeps its behavior."""

import warnings
from contextlib import contextmanager
from datetime import timedelta

from django.core.checks import run_checks
from django.db.models import Case, F, Q, Value, When
from django.http import QueryDict
from django.test import SimpleTestCase, TestCase, tag

from django_nobroker import BackoffPolicy, Job, Queue, policy, task
from django_nobroker.backend import NAME, NobrokerBackend
from django_nobroker.models import DeadLetter, State
from django_nobroker.policies import policy_of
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

    def test_query_dict_warns_only_if_it_loses_a_value(self):
        form = QueryDict("users=11&users=12")
        for value in (form, {"forms": [form]}):
            with self.warns("last value of each key in a QueryDict"):
                echo.enqueue(value)
        with self.warns():
            for value in (QueryDict("users=11"), form.dict(), dict(form.lists())):
                echo.enqueue(value)

    def test_cut_backoff_warns_once_and_stays(self):
        self.addCleanup(vars(sample).clear)
        for backoff in ({"base": 3600}, BackoffPolicy(base=3600)):
            vars(sample).clear()
            with self.warns("Set max_delay to 3600"):
                task(backoff=backoff)(sample)
            with self.warns("Set max_delay to 3600"):
                task(timeout=5)(policy(backoff=backoff)(sample))
            self.assertEqual(policy_of(sample).backoff.ceiling(1), 300)
            with self.warns("Set max_delay to 3600"):
                Queue(backoff=backoff).enqueue(1)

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

    def test_impossible_lookup_warns_once_and_keeps_its_result(self):
        Queue().enqueue(1)
        for condition, count, text in (
            (Q(state="running"), 0, "'leased' (running)"),
            (~Q(state="READY"), 1, "'READY'"),
            (Q(state__in=["ready", "failed", "scheduled"]), 1, "'failed'"),
            (Q(queue=Queue()), 0, "name of the queue"),
            (Q(error_class=OSError), 0, "'builtins.OSError'"),
        ):
            with self.subTest(condition), self.warns(text):
                self.assertEqual(Job.objects.filter(condition).count(), count)
        with self.warns("'scheduled'", "'failed'"):
            enqueued(state="scheduled")
            DeadLetter.objects.filter(state="failed")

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
        ids = ("nobroker.W012", "nobroker.W013", "nobroker.W014", "nobroker.W022")
        with self.settings(**settings):
            return [str(message) for message in run_checks() if message.id in ids]

    def test_cut_backoff_is_reported_where_it_is_set(self):
        cut = {"BACKOFF": {"base": 600}}
        project, queue = self.said(NOBROKER={**cut, "QUEUES": {"a": {}, "b": cut}})
        self.assertIn("NOBROKER['BACKOFF'] has a base of 600", project)
        self.assertIn("['b']['BACKOFF']", queue)

    def test_unused_last_wait_is_reported_where_it_is_set(self):
        queues = {"a": {"MAX_ATTEMPTS": 2}, "b": {"BACKOFF": [1, 2, 3], "MAX_ATTEMPTS": 3}}
        [queue] = self.said(NOBROKER={"BACKOFF": [5, 300], "QUEUES": queues})
        self.assertRegex(queue, r"\['b'\]\['BACKOFF'\] is never used.*Set MAX_ATTEMPTS to 4")

    def test_keep_dead_that_looks_like_days_is_reported_where_it_is_set(self):
        queues = {"a": {}, "b": {"KEEP_DEAD": 365}}
        project, queue = self.said(NOBROKER={"KEEP_DEAD": 90, "QUEUES": queues})
        self.assertIn("timedelta(days=90)", project)
        self.assertIn("['b']['KEEP_DEAD'] deletes dead letters after 365 seconds", queue)

    def test_deliberate_keep_dead_is_not_reported(self):
        for value in (None, 0, 3600, timedelta(seconds=90)):
            self.assertEqual(self.said(NOBROKER={"KEEP_DEAD": value}), [])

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
