"""What follows a failed call of a function with @many.

An outage must not split the backlog, and a bad item must fail only its own job.

`verdict_on` has the rules. A verdict is stored as *marks* in each job's metadata, so it holds for
every worker, and `next_call` reads them at the next claim. Nothing here locks or sends a query.
"""

from __future__ import annotations

from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from ... import sql
from ...exceptions import Interrupted, JobTimeout, SerializationError, Terminated
from ...models import Job, Ticket
from ...outcomes import HandlerOutcome, Retry, Snooze
from ...values import metadata
from ...values.crashes import REPEATED_LOSSES
from ...values.metadata import ALONE, CALL, CALL_SIZE, OUTAGE, QUOTES_SECRET
from .claimed import Fault

if TYPE_CHECKING:
    from .shared_calls import Call

# After a crash or a timeout, a call is split into this many.
PARTS = 10
Marks = dict[str, Any]


class Verdict(Enum):
    """How the jobs of a failed call run next."""

    TOGETHER = auto()
    # Not decided yet: one item is tried at once, in a `Probe`.
    PROBE = auto()
    # Together, but each attempt begins with a probe.
    OUTAGE = auto()
    SMALLER_CALLS = auto()
    ALONE = auto()


def verdict_on(call: Call, error: BaseException | None) -> Verdict:
    """Return how a call's jobs run next, given what it has raised. Only a probe may have succeeded.

    Two rules apply at the next claim, in `next_call`: a crash counts like a timeout, and a last
    attempt runs alone.
    """
    if call.is_probe:
        # If one item fails too, this is an outage. If it succeeds, some other item is bad.
        has_failed = error is not None and _runs_again(call, error)
        return Verdict.OUTAGE if has_failed else Verdict.ALONE
    assert error is not None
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
    return Verdict.PROBE if _can_probe(call, error) else Verdict.ALONE


class NextCall(NamedTuple):
    """The calls that a waiting job may join."""

    size: int
    begins_with_probe: bool


def next_call(
    size: int, system: Marks, *, attempts: int, max_attempts: int, lease_losses: int
) -> NextCall | None:
    """Return the calls for a job with these `attempts` behind it, or None if it runs alone."""
    marks = _valid_marks(system, attempts)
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


def _is_put_off(call: Call, error: BaseException) -> bool:
    return issubclass(type(error), Snooze) or bool(call.exceptions_of_kind(error, Retry))


def _runs_again(call: Call, error: BaseException) -> bool:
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


def _has_rate(call: Call) -> bool:
    tickets = (ticket for member in call.jobs for ticket in member.job.slot_tickets or ())
    return any(ticket.kind == Ticket.Kind.RATE for ticket in tickets)


def _can_probe(call: Call, error: BaseException) -> bool:
    """Return whether an item can be tried again now, and whether that could keep jobs together."""
    if call.job.stopping or call.aborted_by is not None or call.is_settled:
        return False
    # After a conflict, the jobs return without using an attempt.
    if call.fault is not None or sql.is_crowded(error):
        return False
    # The call's asyncio tasks still run.
    if call.least_delay:
        return False
    return any(member.job.attempts + 1 < member.job.max_attempts for member in call.jobs[1:])


def marks_after(verdict: Verdict, call: Call, job: Job, *, was_yielded: bool) -> Marks:
    """Return the marks that store a verdict in one job of a call."""
    if job.attempts >= job.max_attempts:
        return {}
    marks = marks_of(job)
    match verdict:
        case Verdict.TOGETHER if was_yielded:
            return {**marks, CALL_SIZE: len(call.yielded)}
        case Verdict.TOGETHER:
            return marks
        case Verdict.OUTAGE:
            return {**marks, OUTAGE: True}
        case Verdict.SMALLER_CALLS:
            return {CALL_SIZE: _smaller(len(call.jobs))}
    return {ALONE: True}


def marks_of(job: Job) -> Marks:
    """Return what earlier calls have found out about a leased job."""
    with suppress(SerializationError):
        return _valid_marks(metadata.decode(job.metadata_text, "a job")[1], job.attempts - 1)
    return {}


def _valid_marks(system: Marks, attempts: int) -> Marks:
    marks: Marks = {}
    # A person's retry resets the attempts, and with them the verdict.
    if attempts > 0:
        marks = {key: True for key in (ALONE, OUTAGE) if system.get(key)}
    # A snooze sets this one without using an attempt.
    if type(size := system.get(CALL_SIZE)) is int:
        marks[CALL_SIZE] = size
    return marks


def marked(job: Job, marks: Marks) -> str | None:
    """Return a job's metadata with these marks in place of its last call's; None if unchanged."""
    return _marked(job.metadata_text, tuple(marks.items()))


# Most jobs of a call have the same metadata.
@lru_cache(maxsize=16)
def _marked(text: str | None, marks: tuple[tuple[str, Any], ...]) -> str | None:
    replaced = (CALL, ALONE, OUTAGE, CALL_SIZE, QUOTES_SECRET)
    with suppress(SerializationError):
        own, before = metadata.decode(text, "a job")
        system = {key: value for key, value in before.items() if key not in replaced}
        system |= {key: [*value] if key == CALL else value for key, value in marks if value}
        if system != before:
            return metadata.encode(own, system) or "{}"
    return None
