"""What a job does in a worker: it passes its checkpoint, and then has its next outcome."""

import math
from contextlib import contextmanager, suppress
from functools import partial

from django.db import transaction

from django_nobroker import Reject, Retry, Snooze
from django_nobroker.exceptions import MessageTimeout
from tests.histories.ledger import Moment, Window

MESSAGE = "approval"
SLEEP = 50


def perform(ledger, run):
    job = run.job

    def count_commit():
        job.commits += 1

    transaction.on_commit(count_commit)
    if job.options.checkpoint:
        CHECKPOINTS[job.options.checkpoint](ledger, run)
        ledger.check(Moment.CHECKPOINT, run)
    if job.outcomes:
        OUTCOMES[job.outcomes.pop(0)](ledger, run)
    ledger.succeed(run)


def step(ledger, run):
    def count_step():
        run.job.steps += 1
        run.job.attempts = 1

    with _may_suspend(ledger, run, Window.at(ledger.now)):
        run.lease.step("once", transaction.on_commit, count_step)


def sleep(ledger, run):
    step(ledger, run)
    with _may_suspend(ledger, run, _wake_time(ledger, run, SLEEP)):
        run.lease.sleep("nap", SLEEP)


def receive(ledger, run, timeout=None):
    step(ledger, run)
    due = Window(ledger.now, _wake_time(ledger, run, timeout or math.inf).latest)
    with _may_suspend(ledger, run, due, for_message=True), suppress(MessageTimeout):
        run.received = run.lease.receive(MESSAGE, timeout)
    run.job.awaits_message = False


def _wake_time(ledger, run, seconds):
    """Return when a wait ends. It counts from the first run that reaches it."""
    if run.has_lease and run.job.wakes_at is None:
        run.job.wakes_at = Window.at(ledger.now + seconds)
    return run.job.wakes_at or Window.at(ledger.now)


@contextmanager
def _may_suspend(ledger, run, due, *, for_message=False):
    """Record the end of the run if the block suspends the job, or finds its lease lost."""
    try:
        yield
    except BaseException:
        _note_checkpoint(run)
        if run.has_lease:
            run.job.awaits_message = for_message
        ledger.postpone(run, due)
        raise
    _note_checkpoint(run)


def _note_checkpoint(run):
    """Accept a reset of the attempts. The manual doesn't say which calls of a wait save it."""
    if run.has_lease and run.lease.attempts == 1:
        run.job.attempts = 1


def fail(ledger, run, error):
    policy = run.job.options.policy
    is_retried = issubclass(error, policy.get("retry_on", Exception))
    is_fatal = issubclass(error, policy.get("dead_on", ()))
    backoff = run.job.backoff(policy.get("backoff"))
    ledger.fail(run, backoff, is_final=is_fatal or not is_retried)
    raise error


def retry(ledger, run, delay):
    ledger.fail(run, delay)
    raise Retry(delay=delay)


def reject(ledger, run):
    ledger.fail(run, 0, is_final=True)
    raise Reject


def snooze(ledger, run, seconds, pause=False):
    rates = run.job.options.rate if pause and run.has_lease else ()
    for key in rates:
        ledger.pause(key, max(seconds, ledger.paused_until.get(key, 0) - ledger.now))
    ledger.postpone(run, Window.at(ledger.now + max(seconds, 0)))
    raise Snooze(seconds, pause=bool(rates))


CHECKPOINTS = {
    "step": step,
    "sleep": sleep,
    "receive": receive,
    "receive or time out": partial(receive, timeout=SLEEP),
}
OUTCOMES = {
    "ConnectionError": partial(fail, error=ConnectionError),
    "LookupError": partial(fail, error=LookupError),
    "Retry": partial(retry, delay=0),
    "Retry later": partial(retry, delay=10),
    "Reject": reject,
    "Snooze": partial(snooze, seconds=20),
    "Snooze into the past": partial(snooze, seconds=-0.3),
    "Snooze and pause": partial(snooze, seconds=20, pause=True),
}
