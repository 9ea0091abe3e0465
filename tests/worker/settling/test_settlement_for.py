"""The outcome of a job for each way in which its attempt can end."""

import asyncio
from dataclasses import replace

from django.test import SimpleTestCase

from django_nobroker import BackoffPolicy, Reject, Retry, Snooze, policy
from django_nobroker.conf import QueueOptions
from django_nobroker.exceptions import Interrupted
from django_nobroker.models import Job
from django_nobroker.transitions import moves
from django_nobroker.transitions.settle import INTERRUPTED
from django_nobroker.worker.jobs.claimed import ClaimedJob
from django_nobroker.worker.jobs.task_handlers import Handler
from django_nobroker.worker.settling.retries import settlement_for
from tests.support.workbench import fake_task

OPTIONS = QueueOptions(backoff=BackoffPolicy(base=7, factor=1, jitter=0))


class Plain(BaseException):
    """One that no `except Exception` catches."""


class BareRetry(Retry):
    """Leaves out what its base class does when it is made."""

    def __init__(self): ...


class BareSnooze(Snooze):
    def __init__(self): ...


def claimed(attempts=1, max_attempts=5, options=OPTIONS, **chosen):
    def handler(job): ...

    job = Job(id=1, queue="a", payload_text="{}", attempts=attempts, max_attempts=max_attempts)
    handler = Handler.of(policy(**chosen)(handler))
    return ClaimedJob(job, handler, options, deadline=float("inf"))


class OutcomeTests(SimpleTestCase):
    def assert_move(self, outcome, move, **values):
        self.assertIs(outcome.move, move)
        for name, value in values.items():
            self.assertEqual(outcome.values[name], value)

    def test_returning_is_success(self):
        self.assert_move(settlement_for(claimed(), None), moves.ACK)
        self.assertFalse(settlement_for(claimed(), None).forget)

    def test_success_is_deleted_with_keep_done_zero(self):
        self.assertTrue(
            settlement_for(claimed(options=replace(OPTIONS, keep_done=0.0)), None).forget
        )
        self.assertFalse(
            settlement_for(claimed(options=replace(OPTIONS, keep_done=None)), None).forget
        )

    def test_raising_is_a_failure(self):
        outcome = settlement_for(claimed(), ValueError("no"))
        self.assert_move(outcome, moves.RETRY, delay=7.0, last_error="ValueError: no")
        self.assertEqual(outcome.failure.error_class, "builtins.ValueError")

    def test_failure_on_the_last_attempt_kills_the_job(self):
        self.assert_move(settlement_for(claimed(attempts=5), ValueError("no")), moves.BURY)
        self.assert_move(settlement_for(claimed(max_attempts=1), ValueError("no")), moves.BURY)

    def test_base_exception_is_a_failure(self):
        for error in (
            SystemExit(3),
            KeyboardInterrupt(),
            GeneratorExit(),
            Plain(),
            asyncio.CancelledError(),
        ):
            with self.subTest(error=repr(error)):
                self.assert_move(settlement_for(claimed(), error), moves.RETRY)

    def test_interrupted_job_gets_its_attempt_back(self):
        cancelled = claimed()
        cancelled.task = fake_task(lambda: None)
        cancelled.abort(Interrupted())
        for one, error in (
            (claimed(), Interrupted()),
            (cancelled, cancelled.final_error(asyncio.CancelledError())),
        ):
            with self.subTest(error=repr(error)):
                outcome = settlement_for(one, error)
                self.assert_move(outcome, moves.INTERRUPT, error_class=INTERRUPTED)
                self.assert_move(settlement_for(one, error, 8), moves.INTERRUPT)
                # The tenth one counts as a failed attempt.
                self.assert_move(settlement_for(one, error, 9), moves.RETRY, delay=7.0)
        unreached = claimed()
        unreached.aborted_by = Interrupted()
        self.assert_move(
            settlement_for(unreached, unreached.final_error(ValueError())), moves.RETRY
        )
        # Whatever attempt it is: that is given back.
        self.assert_move(settlement_for(claimed(attempts=5), Interrupted()), moves.INTERRUPT)
        self.assert_move(settlement_for(claimed(attempts=5), Interrupted(), 9), moves.BURY)

    def test_interrupted_job_with_one_attempt_is_dead(self):
        outcome = settlement_for(claimed(max_attempts=1), Interrupted())
        self.assert_move(outcome, moves.BURY, error_class=INTERRUPTED)
        self.assertIn("Interrupted", outcome.failure.message)

    def test_reject_is_dead_at_once(self):
        outcome = settlement_for(claimed(), Reject("no such user"))
        self.assert_move(outcome, moves.BURY, last_error="Reject: no such user")

    def test_snooze_is_not_a_failure(self):
        outcome = settlement_for(claimed(attempts=5), Snooze(30))
        self.assert_move(outcome, moves.SNOOZE, delay=30.0)
        self.assertIsNone(outcome.failure)

    def test_retry_sets_its_own_delay(self):
        self.assert_move(settlement_for(claimed(), Retry(delay=99)), moves.RETRY, delay=99.0)
        self.assert_move(settlement_for(claimed(), Retry(delay=-1)), moves.RETRY, delay=0.0)
        self.assert_move(settlement_for(claimed(attempts=5), Retry(delay=99)), moves.BURY)

    def test_outcome_subclass_without_super_init_uses_the_defaults(self):
        self.assert_move(settlement_for(claimed(), BareRetry()), moves.RETRY, delay=7.0)
        self.assert_move(settlement_for(claimed(), BareSnooze()), moves.SNOOZE, delay=1.0)


class PolicyOutcomeTests(SimpleTestCase):
    def move(self, error, **chosen):
        return settlement_for(claimed(**chosen), error).move

    def test_error_outside_retry_on_kills_the_job(self):
        self.assertIs(self.move(KeyError(), retry_on=OSError), moves.BURY)
        self.assertIs(self.move(ConnectionError(), retry_on=OSError), moves.RETRY)
        self.assertIs(self.move(KeyError(), retry_on=(OSError, LookupError)), moves.RETRY)

    def test_dead_on_takes_precedence_over_retry_on(self):
        self.assertIs(self.move(KeyError(), dead_on=LookupError), moves.BURY)
        self.assertIs(self.move(KeyError(), retry_on=KeyError, dead_on=(KeyError,)), moves.BURY)

    def test_base_exception_is_retried_unless_listed_in_dead_on(self):
        self.assertIs(self.move(SystemExit(1), retry_on=OSError), moves.RETRY)
        self.assertIs(self.move(SystemExit(1), dead_on=SystemExit), moves.BURY)

    def test_retry_and_snooze_override_the_policy(self):
        self.assertIs(self.move(Retry(delay=1), retry_on=()), moves.RETRY)
        self.assertIs(self.move(Snooze(1), dead_on=Exception), moves.SNOOZE)

    def test_policy_backoff_overrides_queue_backoff(self):
        outcome = settlement_for(
            claimed(backoff={"base": 3, "factor": 1, "jitter": 0}), ValueError()
        )
        self.assertEqual(outcome.values["delay"], 3.0)

    def test_the_backoff_grows_with_the_attempts(self):
        steady = {"base": 1, "factor": 2, "jitter": 0, "max_delay": 100}
        delays = [
            settlement_for(
                claimed(attempts=n, max_attempts=99, backoff=steady), ValueError()
            ).values["delay"]
            for n in (1, 2, 3, 50)
        ]
        self.assertEqual(delays, [1.0, 2.0, 4.0, 100.0])
