"""Decides a job's next state from its handler's outcome.

Expired leases do not pass through here: see `transitions.reap`.
"""

from __future__ import annotations

import random

from .. import sql
from ..backoff import wait_after
from ..exceptions import Interrupted, StepError
from ..outcomes import Reject, Retry, Skip, Snooze, Suspend
from ..transitions import moves, settle
from ..values.arguments import seconds_of
from ..values.failures import Failure
from .held import Fault, Held, Lease

# After a conflict a job is snoozed for a random CONFLICT_PAUSE seconds, which costs no attempt,
# until it has CONFLICTS snoozes. Snoozes that its handler asked for count too.
CONFLICTS = 50
CONFLICT_PAUSE = (0.05, 0.5)
# The pause if the database had no connection left for the handler.
CROWDED_PAUSE = (1.0, 5.0)
# A job whose task is unknown is postponed by a quarter of the time that it has been unknown, kept
# within UNKNOWN_PAUSE seconds before jitter.
UNKNOWN_PART = 0.25
UNKNOWN_PAUSE = (2.0, 60.0)
# How often a job may be interrupted by the end of a worker before that counts as a failed attempt:
# a long job outlives some deploys, and one that hangs does not come back for ever.
INTERRUPTIONS = 9


def verdict(held: Held, error: BaseException | None, interruptions: int = 0) -> settle.Verdict:
    """Return the transition for a handler that returned (None) or raised.

    `interruptions` is how often the job was interrupted before.
    """
    job = held.job
    if error is None or held.lease is Lease.SETTLED:
        return settle.acked(
            job, held.result, forget=held.options.keep_done == 0, metadata_text=held.metadata_text
        )
    if is_interruption(error):
        return _interrupted(held, error, interruptions)
    if isinstance(error, Suspend):
        return settle.snoozed(job, error.seconds)
    if isinstance(error, Skip):
        return settle.Verdict(job, moves.EXPIRE if error.expired else moves.CANCEL)
    if isinstance(error, Snooze):
        return settle.snoozed(job, seconds_of(error.seconds, "Snooze", at_least=1.0))
    return _failed(held, error)


def _failed(held: Held, error: BaseException) -> settle.Verdict:
    job, policy = held.job, held.handler.policy
    failure = Failure.of(error)
    if held.fault is Fault.UNKNOWN_TASK:
        return _unknown(held, failure)
    is_dead = isinstance(error, policy.dead_on)
    if (pause := _excused(held, error)) and job.snoozes < CONFLICTS and not is_dead:
        return settle.snoozed(job, random.uniform(*pause))
    if held.fault is Fault.PERMANENT or isinstance(error, StepError):
        return settle.rejected(job, failure)
    if isinstance(error, Reject) or not (isinstance(error, Retry) or policy.retries(error)):
        return settle.rejected(job, failure)
    if isinstance(error, Retry):
        return settle.nacked(job, failure, seconds_of(error.delay, "Retry(delay=...)"))
    backoff = policy.backoff or held.options.backoff
    return settle.nacked(job, failure, wait_after(backoff, job.attempts))


def _excused(held: Held, error: BaseException) -> tuple[float, float] | None:
    """Return the range of seconds to snooze if this error costs no attempt, else None."""
    # The handler may have begun, and a job with max_attempts=1 must not run twice.
    if held.job.max_attempts > 1 and sql.is_crowded(error):
        return CROWDED_PAUSE
    return CONFLICT_PAUSE if held.fault is Fault.CONFLICT else None


def is_interruption(error: BaseException | None) -> bool:
    """Return whether a handler was cut off because its worker ends."""
    # Check the type, because a custom exception may raise when __class__ is accessed.
    return issubclass(type(error), Interrupted)


def _interrupted(held: Held, error: BaseException, before: int) -> settle.Verdict:
    job = held.job
    failure = Failure.of(error)
    if job.max_attempts == 1:
        # It must not begin a second time.
        return settle.rejected(job, failure)
    if before < INTERRUPTIONS:
        return settle.interrupted(job, failure)
    backoff = held.handler.policy.backoff or held.options.backoff
    return settle.nacked(job, failure, wait_after(backoff, job.attempts))


def _unknown(held: Held, failure: Failure) -> settle.Verdict:
    """Return what becomes of a job whose task is not known here: another release may have it."""
    job, grace = held.job, held.options.unknown_grace
    age = 0.0
    if job.unknown_since is not None and job.leased_at is not None:
        age = (job.leased_at - job.unknown_since).total_seconds()
    if age >= grace:
        return settle.rejected(job, failure)
    least, most = UNKNOWN_PAUSE
    pause = min(max(age * UNKNOWN_PART, least), most)
    # Add jitter to spread the retries, but don't wait long past the grace period.
    return settle.postponed(job, failure, min(pause * random.uniform(0.5, 1.0), grace - age))
