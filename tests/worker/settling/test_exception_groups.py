"""An exception group counts as its members if they all agree."""

import asyncio

from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Limit, Queue, Reject, Retry, Snooze, policy
from django_nobroker.db.clock import Now
from django_nobroker.models import Attempt, Job, KeyControl
from tests.support.work import Quiet, work

BACKOFF = 300


def group(*members):
    return ExceptionGroup("calls", members)


def shapes(make):
    """Return a group of one error, one of three alike, and a nested one."""
    return [
        group(make()),
        group(make(), make(), make()),
        group(make(), group(make(), group(make()))),
    ]


@override_settings(NOBROKER={"MAX_ATTEMPTS": 3, "BACKOFF": {"base": BACKOFF, "jitter": 0}})
class GroupTests(Quiet, TestCase):
    def run_job(self, error, gates=None, **options):
        @policy(**options)
        def handler(job):
            raise error

        job = Queue().enqueue({}, **(gates or {}))
        work(handler)
        return Job.objects.annotate(now=Now()).get(pk=job.pk)

    def assert_dead(self, error, **options):
        job = self.run_job(error, **options)
        self.assertEqual((job.state, job.attempts), ("dead", 1), repr(error))

    def assert_ready(self, error, *, attempts=1, delay=BACKOFF, **options):
        job = self.run_job(error, **options)
        self.assertEqual((job.state, job.attempts), ("ready", attempts), repr(error))
        self.assertAlmostEqual((job.available_at - job.now).total_seconds(), delay, delta=100)

    def test_snoozes_cost_no_attempt(self):
        for error in shapes(lambda: Snooze(900)):
            self.assert_ready(error, attempts=0, delay=900)

    @tag("lengthy")
    def test_retries_choose_the_delay_despite_retry_on(self):
        for error in shapes(lambda: Retry(delay=900)):
            self.assert_ready(error, delay=900, retry_on=OSError)

    def test_rejects_kill_the_job(self):
        for error in shapes(Reject):
            self.assert_dead(error)

    def test_longest_delay_applies(self):
        self.assert_ready(group(Snooze(1), group(Snooze(900)), Snooze(600)), attempts=0, delay=900)
        self.assert_ready(group(Retry(delay=1), Retry(delay=900), Retry(delay=None)), delay=900)
        self.assert_ready(group(Retry(delay=1), Retry(delay=None)), delay=BACKOFF)

    def test_snooze_that_cannot_be_read_is_an_ordinary_error(self):
        class Unreadable(Snooze):
            seconds = property(lambda self: 1 / 0, lambda self, value: None)

            def __init__(self):
                pass

        self.assert_ready(group(Unreadable()))

    @tag("lengthy")
    def test_snooze_pauses_its_key(self):
        error = group(Snooze(900), Snooze(900, pause="erp"))
        self.run_job(error, gates={"limit": Limit(1, key="erp")})
        self.assertTrue(KeyControl.objects.filter(paused_until__gt=Now()).exists())

    @tag("lengthy")
    def test_mixed_outcomes_are_an_ordinary_error(self):
        for error in (
            group(Snooze(900), Retry(delay=900)),
            group(Reject(), group(OSError())),
            group(Snooze(900), OSError()),
        ):
            self.assert_ready(error)

    @tag("lengthy")
    def test_group_is_retried_if_each_member_would_run_again(self):
        for error in (
            group(Snooze(900), Retry(delay=900)),
            group(Snooze(900), OSError()),
            group(group(Retry(delay=900), Snooze(900)), group(OSError())),
        ):
            self.assert_ready(error, retry_on=OSError)

    def test_one_member_that_would_not_run_again_keeps_retry_on_from_matching(self):
        for member in (Reject(), KeyError(), PermissionError()):
            error = group(Snooze(900), OSError(), group(member))
            self.assert_dead(error, retry_on=OSError, dead_on=PermissionError)

    @tag("lengthy")
    def test_retry_on_matches_if_it_matches_every_member(self):
        for error in shapes(ConnectionError):
            self.assert_ready(error, retry_on=OSError)
        mixed = group(OSError(), group(KeyError()))
        self.assert_ready(mixed, retry_on=(OSError, KeyError))
        self.assert_dead(mixed, retry_on=OSError)

    @tag("lengthy")
    def test_dead_on_matches_if_it_matches_every_member(self):
        for error in shapes(KeyError):
            self.assert_dead(error, dead_on=LookupError)
        self.assert_ready(group(KeyError(), group(OSError())), dead_on=LookupError)

    def test_member_in_dead_on_keeps_retry_on_from_matching(self):
        error = group(ConnectionError(), PermissionError())
        self.assert_dead(error, retry_on=OSError, dead_on=PermissionError)

    def test_dead_on_accepts_a_class_that_inspects_the_error(self):
        class MatchesGone(type):
            def __instancecheck__(cls, error):
                return getattr(error, "errno", None) == 410

        gone = MatchesGone("Gone", (Exception,), {})
        for error in (OSError(410, "gone"), group(OSError(410, "gone"))):
            self.assert_dead(error, dead_on=gone)
        self.assert_ready(OSError(503, "down"), dead_on=gone)

    def test_options_match_the_class_of_the_group(self):
        self.assert_ready(group(KeyError()), retry_on=ExceptionGroup)
        self.assert_dead(group(KeyError()), dead_on=ExceptionGroup)

    @tag("lengthy")
    def test_outcomes_yield_only_to_a_dead_on_that_names_groups(self):
        for outcome, attempts in ((Retry(delay=900), 1), (Snooze(900), 0)):
            self.assert_dead(group(outcome), dead_on=ExceptionGroup)
            self.assert_ready(group(outcome), attempts=attempts, delay=900, dead_on=Exception)

    def test_traceback_of_every_member_is_stored(self):
        self.run_job(group(Reject("card declined"), group(Reject("no address"))))
        traceback = Attempt.objects.get().traceback
        self.assertIn("card declined", traceback)
        self.assertIn("no address", traceback)

    def test_log_says_why_a_group_is_not_retried(self):
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            self.run_job(group(KeyError()), dead_on=KeyError)
            self.run_job(group(Reject()), retry_on=OSError)
        self.assertIn("because this error is in dead_on", logs.output[0])
        self.assertNotIn("retry_on", logs.records[1].getMessage())

    def test_log_blames_dead_on_if_one_member_is_in_it(self):
        error = group(ConnectionError(), PermissionError())
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            self.run_job(error, retry_on=OSError, dead_on=PermissionError)
        self.assertIn("because one of its errors is in dead_on", logs.output[0])


class TaskGroupTests(TransactionTestCase):
    def test_snooze_inside_a_task_group_postpones_the_job(self):
        async def call():
            raise Snooze(900)

        async def handler(job):
            async with asyncio.TaskGroup() as calls:
                calls.create_task(call())
                calls.create_task(asyncio.Event().wait())

        Queue().enqueue({})
        work(handler)
        self.assertEqual(Job.objects.values_list("attempts", "snoozes").get(), (0, 1))
