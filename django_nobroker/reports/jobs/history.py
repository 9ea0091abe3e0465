"""Job events: the history of one job, or the latest events across all jobs.

A success writes no row of its own: its events are the times in the row of the job.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from ...models import SETTLED, Attempt, Job, State
from ..search.selection import select

# Read only the latest N failed attempts of a job.
MOST_ATTEMPTS = 50
LOOKED_THROUGH = 5000
_IN_ROW = (
    "id",
    "queue",
    "task",
    "state",
    "leased_by",
    "created_at",
    "leased_at",
    "finished_at",
)


def label(event: str) -> str:
    """Return the display name of an event."""
    return "started" if event == "leased" else event


class HistoryEntry(NamedTuple):
    """One thing that happened to a job."""

    at: datetime
    # enqueued, leased, failed, done, dead or cancelled.
    event: str
    id: int
    queue: str
    task: str
    worker: str = ""
    error_class: str = ""


def of_job(job: Job, attempts: list[Attempt]) -> list[HistoryEntry]:
    """Return what happened to a job, the oldest first; `attempts` are its failed ones."""
    about = (job.pk, job.queue, job.task)
    found = [
        HistoryEntry(attempt.ended_at, "failed", *about, attempt.worker, attempt.error_class)
        for attempt in attempts
    ]
    # The last attempt may be written just after the job's end, so sort the end last.
    found += _in_row([getattr(job, name) for name in _IN_ROW])
    return sorted(found, key=lambda event: (event.event in SETTLED, event.at))


def attempts_of(job: Job) -> list[Attempt]:
    """Return the latest failed attempts of a job, the oldest first."""
    attempts = Attempt.objects.using(job._state.db).filter(job=job.pk)
    return list(attempts.order_by("-fence", "-pk")[:MOST_ATTEMPTS])[::-1]


def latest(alias: str, count: int, queue: str | None = None) -> list[HistoryEntry]:
    """Return the latest `count` events, the oldest first.

    Each kind is read by its index: the newest jobs, those that run, the last that ended, and the
    last failed attempts.
    """
    attempts = Attempt.objects.using(alias).order_by("-pk")
    if queue is not None:
        # Attempts have no index by queue, so scan only the newest LOOKED_THROUGH.
        before = attempts.values_list("pk", flat=True)[LOOKED_THROUGH : LOOKED_THROUGH + 1]
        attempts = attempts.filter(pk__gt=next(iter(before), 0), job__queue=queue)
    found: set[HistoryEntry] = set()
    for state in (None, State.LEASED, *SETTLED):
        rows = select(alias, state=state, queue=queue).values_list(*_IN_ROW)
        found.update(event for row in rows[:count] for event in _in_row(row))
    failed: Any = attempts.values_list(
        "ended_at", "job", "job__queue", "job__task", "worker", "error_class"
    )
    found |= {HistoryEntry(at, "failed", *about) for at, *about in failed[:count]}
    # The last attempt may be written just after the job's end, so sort it before that end.
    ends = {event.id: event.at for event in found if event.event in SETTLED}

    def order(event: HistoryEntry) -> tuple[datetime, bool, HistoryEntry]:
        return min(event.at, ends.get(event.id, event.at)), event.event in SETTLED, event

    return sorted(found, key=order)[-count:]


def _in_row(row: Sequence[Any]) -> Iterator[HistoryEntry]:
    """Yield the events derived from a job's _IN_ROW columns."""
    pk, queue, task, state, worker, created_at, leased_at, finished_at = row
    about = (pk, queue, task)
    yield HistoryEntry(created_at, "enqueued", *about)
    if leased_at is not None:
        yield HistoryEntry(leased_at, "leased", pk, queue, task, worker)
    if finished_at is not None:
        yield HistoryEntry(finished_at, state, *about)
