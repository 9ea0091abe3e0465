"""Worker activity per minute, for charts, rates and average times.

Workers write every ten seconds, so the numbers lag by up to that much.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from ...db.clock import Ahead, Now
from ...models import Minute
from .periods import Period

MINUTE = timedelta(minutes=1)
_SUMS = ("done", "failed", "dead", "wait_seconds", "run_seconds")


@dataclass(slots=True)
class Activity:
    """One queue's activity in one step. `failed` counts attempts, `dead` counts jobs."""

    begins: datetime
    done: int = 0
    failed: int = 0
    dead: int = 0
    wait_seconds: float = 0.0
    run_seconds: float = 0.0

    @property
    def mean_wait(self) -> float | None:
        """Mean seconds from when a job was due to when it was leased; None without jobs."""
        return self._mean(self.wait_seconds)

    @property
    def mean_run(self) -> float | None:
        """Mean seconds in a handler; None without jobs."""
        return self._mean(self.run_seconds)

    def _mean(self, seconds: float) -> float | None:
        ended = self.done + self.failed
        return seconds / ended if ended else None


def of_queue(alias: str, queue: str, period: Period) -> list[Activity]:
    """Return the activity of a queue in each step, empty ones included."""
    found = _by_queue(Minute.objects.using(alias).filter(queue=queue), period)
    return found.get(queue) or _steps(datetime.now(UTC), period)


def of_all(alias: str, period: Period) -> dict[str, list[Activity]]:
    """Return the activity of each queue that had any, in each step."""
    return _by_queue(Minute.objects.using(alias).all(), period)


def combined(queues: Iterable[list[Activity]], period: Period) -> list[Activity]:
    """Return the activity of several queues together in each step."""
    steps = [total(same) for same in zip(*queues, strict=True)]
    return steps or _steps(datetime.now(UTC), period)


def total(steps: Iterable[Activity]) -> Activity:
    """Return the sum of several steps, which begins with the first."""
    summed = Activity(datetime.now(UTC))
    for place, step in enumerate(steps):
        summed.begins = summed.begins if place else step.begins
        for name in _SUMS:
            setattr(summed, name, getattr(summed, name) + getattr(step, name))
    return summed


def _by_queue(minutes: Any, period: Period) -> dict[str, list[Activity]]:
    rows = minutes.filter(minute__gt=Ahead(-period.seconds)).annotate(now=Now())
    found: dict[str, list[Activity]] = {}
    for queue, minute, now, *sums in rows.values_list("queue", "minute", "now", *_SUMS):
        steps = found.get(queue)
        if steps is None:
            steps = found[queue] = _steps(now, period)
        place = int((minute - steps[0].begins) / (MINUTE * period.minutes))
        # A worker's clock may be ahead, and minutes may be older than the first step.
        if minute >= steps[0].begins and place < len(steps):
            for name, amount in zip(_SUMS, sums, strict=True):
                setattr(steps[place], name, getattr(steps[place], name) + amount)
    return found


def _steps(now: datetime, period: Period) -> list[Activity]:
    """Return the empty steps of a period that ends now."""
    return [Activity(start) for start in period.edges(now)[:-1]]
