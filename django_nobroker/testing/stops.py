"""Moves a `Clock` from one due time to the next, and runs what is due at each of these stops."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import islice

from django.db.models import Min, Q

from ..exceptions import QueueError
from ..models import Job, KeyControl, QueueControl, Schedule, State, Ticket
from ..tasks.databases import job_databases
from ..values.arguments import seconds_of, whole_number
from ..worker import WorkerStats
from . import clock
from .commits import running_callbacks
from .running import run_at_stop, total


def run_for(
    duration: float | timedelta, *, max_stops: int = 2000, raise_errors: bool = False
) -> WorkerStats:
    """Move the Clock by `duration`, and run each job and slot at its time; return the counts.

    `duration` is seconds or a timedelta. `raise_errors` stops at the first failed attempt, and
    raises the job's exception. Raises QueueError outside a Clock, and after `max_stops` stops.
    """
    seconds = seconds_of(duration, "duration", at_least=0.0)
    whole_number(max_stops, "max_stops", least=1)
    if not clock.is_entered():
        raise QueueError("run_for() needs a Clock. Call it inside `with Clock():`.")
    # This refuses a mock of timezone.now() before a job sees it.
    clock.move_to(clock.now())
    end = clock.now() + timedelta(seconds=seconds)

    runs: list[WorkerStats] = []
    while len(runs) < max_stops:
        with running_callbacks():
            runs.append(run_at_stop(raise_errors=raise_errors))
        if len(runs) == 1:
            # The first run has stored PERIODIC.
            _refuse_frequent_schedules(end, max_stops)
        is_due, later = _due_times()
        if is_due and runs[-1].leased:
            # A job may have enqueued another in a database whose turn was over.
            continue
        if clock.now() >= end:
            return total(runs)
        clock.move_to(min([end, *later]))
    raise QueueError(
        f"run_for() gave up at {clock.now()}, after {max_stops} stops. Does a job always raise "
        "Snooze, or is a schedule frequent? If this is intended, pass a higher max_stops."
    )


def _refuse_frequent_schedules(end: datetime, max_stops: int) -> None:
    """Fail at once, and not after minutes, if an entry of PERIODIC needs too many stops."""
    for alias in job_databases():
        for schedule in Schedule.objects.using(alias).filter(from_settings=True, paused_at=None):
            slots = schedule.times.between(clock.now(), end)
            if any(islice(slots, max_stops, None)):
                raise QueueError(
                    f"The schedule {schedule.name!r} has over {max_stops} slots in that time. "
                    "Leave it out of the test's PERIODIC, or pass a higher max_stops."
                )


def _due_times() -> tuple[bool, list[datetime]]:
    """Return whether anything is due now, and the next due time of each kind."""
    now = clock.now()
    is_due = False
    later = []
    for alias in job_databases():
        ready = Job.objects.using(alias).filter(state=State.READY)
        for rows, column in (
            (ready, "available_at"),
            (ready, "expires_at"),
            # A blocked job waits for the time of its ticket.
            (Ticket.objects.using(alias), "check_at"),
            (KeyControl.objects.using(alias), "paused_until"),
            (QueueControl.stored.using(alias), "paused_until"),
            (Schedule.objects.using(alias), "next_at"),
        ):
            is_later = Q((f"{column}__gt", now))
            times = rows.aggregate(first=Min(column), later=Min(column, filter=is_later))
            if times["first"] and times["first"] <= now:
                is_due = True
            if times["later"]:
                later.append(times["later"])
    return is_due, later
