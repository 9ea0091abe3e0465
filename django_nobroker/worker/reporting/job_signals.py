"""The signals of django-nobroker that a worker sends: which ones, for what became of a job."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from django.dispatch import Signal

from ...exceptions import NobrokerError
from ...models import Job
from ...signals import job_dead, job_done, job_enqueued, job_failed, lease_lost
from ...transitions import moves, settle
from ...transitions.sweep import error_of

NAMES = {
    job_enqueued: "job_enqueued",
    job_done: "job_done",
    job_failed: "job_failed",
    job_dead: "job_dead",
    lease_lost: "lease_lost",
}
SENT_AFTER = {
    moves.ACK: (job_done,),
    moves.RETRY: (job_failed,),
    moves.BURY: (job_failed, job_dead),
}


class Event(NamedTuple):
    """A signal to send, and what it carries."""

    signal: Signal
    job: Job
    error: BaseException | None

    @property
    def name(self) -> str:
        """The name of the signal."""
        return NAMES[self.signal]

    def send(self) -> None:
        """Call the receivers. Django logs what they raise."""
        more = {"error": self.error} if self.signal in (job_failed, job_dead) else {}
        self.signal.send_robust(Job, job=self.job, **more)


def is_heard() -> bool:
    """Return whether any of the signals has a receiver."""
    return any(signal.receivers for signal in NAMES)


def events(
    job: Job, outcome: settle.Verdict | None, error: BaseException | None
) -> Iterable[Event]:
    """Return what to send about a job; without an outcome its lease was lost."""
    if outcome is None:
        signals: tuple[Signal, ...] = (lease_lost,)
    else:
        signals = SENT_AFTER.get(outcome.move, ())
        if error is None and outcome.failure is not None:
            error = NobrokerError(outcome.failure.message)
    return (Event(signal, job, error) for signal in signals if signal.receivers)


def events_of_expired(reaped: Iterable[settle.Verdict]) -> Iterable[Event]:
    """Return what to send about jobs whose worker vanished."""
    for outcome in reaped:
        yield from events(outcome.job, outcome, error_of(outcome))
