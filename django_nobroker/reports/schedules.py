"""The periodic jobs: when each runs next, how its last job went, and what was skipped."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ..models import GONE_AFTER, Schedule

# Seconds after which a slot that no worker has taken is late.
LATE_AFTER = GONE_AFTER


@dataclass(frozen=True, slots=True)
class ScheduleReport:
    """One periodic job. Times are aware and in UTC."""

    name: str
    # As in "every 300 s", or "0 7 * * 1-5 Europe/Berlin".
    when: str
    queue: str
    # Empty for a payload.
    task: str
    from_settings: bool
    # None while it is paused.
    next_at: datetime | None
    is_late: bool
    last_at: datetime | None
    last_job: int | None
    # The state of that job; None if it was deleted since.
    last_state: str | None
    # The number of skipped slots, the last one, and the unfinished job that caused the skip (None
    # if no worker was up).
    skipped: int
    skipped_at: datetime | None
    skipped_for: int | None
    paused_at: datetime | None
    paused_by: str


def schedules(alias: str) -> list[ScheduleReport]:
    """Return all periodic jobs in the order of their names."""
    names = [name for name in ScheduleReport.__slots__ if name != "is_late"]
    return [
        ScheduleReport(**{name: getattr(one, name) for name in names}, is_late=is_late(one))
        for one in Schedule.objects.using(alias).with_last().order_by("name")
    ]


def late(alias: str) -> list[str]:
    """Return the names of the periodic jobs whose slot waits for a worker."""
    return [one.name for one in schedules(alias) if one.is_late]


def is_late(schedule: Any) -> bool:
    """Return whether the next slot is overdue. The schedule must come from `with_last`."""
    if schedule.next_at is None:
        return False
    return bool((schedule.now - schedule.next_at).total_seconds() > LATE_AFTER)
