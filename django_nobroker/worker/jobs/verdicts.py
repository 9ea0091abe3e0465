"""What follows a failed call of a function with @many.

An outage must not split the backlog, and a bad item must fail only its own job.

`verdict_on` chooses every verdict. `marks_after` says what it means for one job, and `next_call`
applies that at the next claim. In between, `marks` stores it. Nothing here changes a job or a call.
"""

from __future__ import annotations

from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from ... import sql
from ...exceptions import Interrupted, JobTimeout, Terminated
from ...models import Job, Ticket
from ...outcomes import HandlerOutcome, Retry, Snooze
from ...values.crashes import REPEATED_LOSSES
from ...values.metadata import ALONE, CALL_SIZE, OUTAGE
from .claimed import ClaimedJob, Fault
from .marks import Marks, marks_of, valid_marks

# After a crash or a timeout, a call is split into this many.
PARTS = 10


class Verdict(Enum):
    """How the jobs of a failed call run next."""

    TOGETHER = auto()
    # Not decided yet: one item is tried at once, in a `Probe`.
    PROBE = auto()
    # Together, but each attempt begins with a probe.
    OUTAGE = auto()
    SMALLER_CALLS = auto()
    ALONE = auto()


class Role(Enum):
    """The jobs that a verdict is for."""

    # Those of a call that is not a probe.
    CALLED = auto()
    # Those of the shared call for which a probe has run.
    PROBED = auto()
    # The one that a probe has tried again after its shared call failed.
    TRIED_AGAIN = auto()


def verdict_on(
    call: ClaimedJob, error: BaseException | None, role: Role, *, has_startable_job: bool = False
) -> Verdict:
    """Return how jobs run next, given an error of the whole call or probe, if there was one.

    Two rules apply at the next claim, in `next_call`: a crash counts like a timeout, and a last
    attempt runs alone.
    """
    if error is None:
        # The service works, so a job that has failed may have a bad item.
        return Verdict.ALONE
    if role is Role.TRIED_AGAIN:
        # It has failed twice, so its item may be the bad one.
        return Verdict.ALONE
    if role is Role.PROBED:
        # If one item fails too, this is an outage.
        return Verdict.OUTAGE if _runs_again(call, error) else Verdict.ALONE
    if _is_put_off(call, error):
        # Retry or Snooze. Items that a generator had yielded get a call of their own.
        return Verdict.TOGETHER
    if not call.is_shared:
        return Verdict.ALONE
    marks = marks_of(call.job)
    if issubclass(type(error), JobTimeout):
        was_split = CALL_SIZE in marks or call.job.lease_losses > 0
        return Verdict.ALONE if was_split else Verdict.SMALLER_CALLS
    if not _runs_again(call, error):
        return Verdict.ALONE
    if _has_rate(call):
        # It has admitted each job for one start only.
        return Verdict.ALONE
    if OUTAGE in marks:
        # A probe has just succeeded, so the outage is over, and some item is bad.
        return Verdict.ALONE
    return Verdict.PROBE if has_startable_job and _can_probe(call, error) else Verdict.ALONE


class NextCall(NamedTuple):
    """The calls that a waiting job may join."""

    size: int
    begins_with_probe: bool


def next_call(
    size: int, system: Marks, *, attempts: int, max_attempts: int, lease_losses: int
) -> NextCall | None:
    """Return the calls for a job with these `attempts` behind it, or None if it runs alone."""
    marks = valid_marks(system, attempts)
    if attempts + 1 >= max_attempts:
        # On its last attempt, a job must not die of another's error.
        return None
    if ALONE in marks or lease_losses >= REPEATED_LOSSES:
        return None
    if lease_losses:
        # Its call may have crashed the worker.
        return None if CALL_SIZE in marks else NextCall(_smaller(size), OUTAGE in marks)
    return NextCall(min(size, marks.get(CALL_SIZE, size)), OUTAGE in marks)


def _smaller(size: int) -> int:
    return max(1, size // PARTS)


def _is_put_off(call: ClaimedJob, error: BaseException) -> bool:
    return issubclass(type(error), Snooze) or bool(call.exceptions_of_kind(error, Retry))


def _runs_again(call: ClaimedJob, error: BaseException) -> bool:
    """Return whether an ordinary job that raises this error is retried or snoozed."""
    kind = type(error)
    if _is_put_off(call, error):
        return True
    # The last two say nothing about the items or their service.
    if issubclass(kind, HandlerOutcome | Interrupted | Terminated):
        return False
    if call.fault is Fault.PERMANENT or call.has_escaped_writes:
        return False
    # A custom exception may raise when it is inspected.
    with suppress(Exception):
        return call.handler.policy.retries(error)
    return False


def _has_rate(call: ClaimedJob) -> bool:
    tickets = (ticket for member in call.call_jobs for ticket in member.job.slot_tickets or ())
    return any(ticket.kind == Ticket.Kind.RATE for ticket in tickets)


def _can_probe(call: ClaimedJob, error: BaseException) -> bool:
    """Return whether an item can be tried again now, and whether that could keep jobs together."""
    if call.job.stopping or call.aborted_by is not None or call.is_settled:
        return False
    # After a conflict, the jobs return without using an attempt.
    if call.fault is not None or sql.is_crowded(error):
        return False
    # The call's asyncio tasks still run.
    if call.least_delay:
        return False
    others = call.call_jobs[1:]
    return any(member.job.attempts + 1 < member.job.max_attempts for member in others)


def marks_after(verdict: Verdict, job: Job, *, size: int, yielded: int) -> Marks:
    """Return the marks that a verdict gives to one job of a call with `size` jobs.

    `yielded` is the number of results that a generator had yielded, or 0 if none was this job's.
    """
    if job.attempts >= job.max_attempts:
        return {}
    marks = marks_of(job)
    match verdict:
        case Verdict.TOGETHER if yielded:
            return {**marks, CALL_SIZE: yielded}
        case Verdict.TOGETHER:
            return marks
        case Verdict.OUTAGE:
            return {**marks, OUTAGE: True}
        case Verdict.SMALLER_CALLS:
            return {CALL_SIZE: _smaller(size)}
    return {ALONE: True}
