"""Which tasks are failing or have slowed down now, and since when.

Chance must not look like an incident, so each rule needs several attempts as evidence.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from ...models import TaskTotal
from ...values.task_counts import TaskCounts
from ..statistics import periods, task_stats
from ..statistics.activity import Activity
from ..statistics.periods import Period

# A task fails if it has at least N more failures than the tolerated share of its attempts.
TOLERATED = 0.1
LEAST_EXCESS = 2.5
# One success shows that a task has recovered, if it hasn't failed for this long.
QUIET = timedelta(minutes=15)
# One dead job is enough for a task with fewer than N successes in two days, such as an hourly one.
RARE = 49
# A task is slow if its median has about doubled and grown by N seconds.
SLOWER = 1.9
LEAST_SECONDS = 0.1
# That takes N successes since the change and twice as many before, and this value of Student's t.
LEAST_RUNS = 5
LEAST_T = 6


class Step(NamedTuple):
    """A task's attempts in one minute, or in a longer interval that begins at `start`."""

    start: datetime
    counts: TaskCounts


class Incident(NamedTuple):
    """A task's attempts since a change for the worse, and before it."""

    task: str
    since: datetime
    # Whether `since` is known to the minute, and not only to the hour.
    is_exact: bool
    # Whether it may have begun before the period that was read.
    is_older: bool
    during: TaskCounts
    before: TaskCounts
    failed_last_hour: int

    @property
    def figures(self) -> dict[str, Any]:
        """The figures of its finding."""
        began = "earlier" if self.is_older else "minute" if self.is_exact else "hour"
        return {"failed": self.during.failed, "attempts": self.during.attempts, "began": began}


class Incidents(NamedTuple):
    """The failing tasks and the slow ones, the worst first."""

    failing: list[Incident]
    slow: list[Incident]


def find(alias: str, now: datetime) -> Incidents:
    """Return the incidents that began in the last day, or have lasted through it."""
    hours = task_stats.report(alias, periods.DAY, now=now)
    # These replace the last two of the hours.
    minutes = task_stats.report(alias, Period(61 + now.minute, 1), now=now, with_before=False)
    failing: list[Incident] = []
    slow: list[Incident] = []
    for task, stats in hours.tasks.items():
        if not any(step.attempts for step in stats.steps):
            continue
        steps = [Step(hours.edges[0], stats.before), *map(Step, hours.edges, stats.steps[:-2])]
        steps += map(Step, minutes.edges, minutes.tasks.get(task, task_stats.TaskStats()).steps)
        steps = [step for step in steps if step.counts.attempts]
        failed = sum(step.counts.failed for step in steps if now - step.start < timedelta(hours=1))
        # The run times of different tasks can't be compared.
        slow_at = None if task == TaskTotal.OTHERS else slow_from(steps)
        for found, at in ((failing, failing_from(steps, now)), (slow, slow_at)):
            if at is not None:
                since, is_older = steps[at].start, steps[at].counts is stats.before
                sums = _total(steps[at + is_older :]), _total(steps[:at])
                is_exact = since >= minutes.edges[0]
                found.append(Incident(task, since, is_exact, is_older, *sums, failed))
    failing.sort(key=lambda one: -one.during.failed)
    slow.sort(key=lambda one: -one.during.run_seconds)
    return Incidents(failing, slow)


def of_queue(hour: Sequence[Activity], now: datetime) -> Incident | None:
    """Apply the rule for failing tasks to the last hour of a whole queue."""
    steps = [Step(one.begins, TaskCounts(one.done, one.failed, one.dead)) for one in hour]
    steps = [step for step in steps if step.counts.attempts]
    if (at := failing_from(steps, now)) is None:
        return None
    return Incident(
        task="",
        since=steps[at].start,
        is_exact=True,
        is_older=steps[at].start == hour[0].begins,
        during=_total(steps[at:]),
        before=_total(steps[:at]),
        failed_last_hour=_total(steps).failed,
    )


def failing_from(steps: Sequence[Step], now: datetime) -> int | None:
    """Return the index of the step since which a task has been failing, if it still is.

    For example, steps with (successes, failures) of (20, 1), (20, 0), (0, 9) and (1, 9) give 2.
    A further step of (5, 0) ends the incident, and later failures don't continue it.
    """
    if (first := _most_failures_from(steps)) is None:
        return None
    for at in range(first + 1, len(steps)):
        before, step = steps[at - 1], steps[at]
        # A step may be an hour long, and have had failures until its end.
        then = step.start - timedelta(hours=1 if before.counts.failed else 0)
        follows_gap = step.counts.failed and then > before.start
        if follows_gap and _has_ended(steps[first:at], then):
            first = at
    if _has_recovered(steps[first:], now):
        return None
    during = _total(steps[first:])
    has_died = during.dead and not during.done and _total(steps).done < RARE
    return first if _excess(steps[first:]) >= LEAST_EXCESS or has_died else None


def _most_failures_from(steps: Sequence[Step]) -> int | None:
    """Return the index from which the failures exceed the tolerated share by most."""
    excess, most, first = 0.0, 0.0, None
    for at in reversed(range(len(steps))):
        excess += steps[at].counts.failed - TOLERATED * steps[at].counts.attempts
        # One stray failure before an outage must not move its start.
        if excess > most + (1 if first not in (None, at + 1) else 0):
            most, first = excess, at
        elif excess < most - 2 * LEAST_EXCESS:
            break
    return first


def _excess(steps: Sequence[Step]) -> float:
    return sum(step.counts.failed - TOLERATED * step.counts.attempts for step in steps)


def _has_ended(steps: Sequence[Step], now: datetime) -> bool:
    """Return whether the steps hold an incident of their own, which was over at that time."""
    failures = [step for step in steps if step.counts.failed]
    return _excess(failures) >= LEAST_EXCESS and _has_recovered(steps, now)


def _has_recovered(steps: Sequence[Step], now: datetime) -> bool:
    """Return whether enough successes, or one success and enough time, follow the last failure."""
    counts = [step.counts for step in steps]
    last = max(at for at, one in enumerate(counts) if one.failed)
    share = sum(one.failed for one in counts) / sum(one.attempts for one in counts[: last + 1])
    successes = sum(one.done for one in counts[last + 1 :])
    is_quiet = now - steps[last].start > QUIET
    return successes * share > LEAST_EXCESS or (is_quiet and bool(successes or counts[last].done))


def slow_from(steps: Sequence[Step]) -> int | None:
    """Return the index of the step since which a task has been slow, if it still is.

    For example, 20 steps with run times near 1 s and then 10 near 3 s give 20. Five more runs
    of 1 s end the incident.
    """
    # No median exceeds the longest run, so such a task can't have slowed down enough.
    if all(step.counts.longest < LEAST_SECONDS for step in steps):
        return None
    if (first := _clearest_rise(steps)) is None:
        return None
    latest = TaskCounts()
    for step in reversed(steps):
        if latest.done < LEAST_RUNS:
            latest.add(step.counts)
    before, after, current = (
        counts.run_time(50) or 0
        for counts in (_total(steps[:first]), _total(steps[first:]), latest)
    )
    is_slower = after >= max(SLOWER * before, before + LEAST_SECONDS)
    return first if is_slower and current > math.sqrt(before * after) else None


def _clearest_rise(steps: Sequence[Step]) -> int | None:
    """Return the split with the largest t, if significant, for the logarithms of the run times."""
    whole = _total(steps)
    # Bucket numbers are logarithms.
    sums = [sum(int(key) * n for key, n in step.counts.histogram.items()) for step in steps]
    mean = sum(sums) / (whole.done or 1)
    squares = sum((int(key) - mean) ** 2 * n for key, n in whole.histogram.items())
    best, found, before, shortfall = 0.0, None, 0, 0.0
    for at, step in enumerate(steps):
        after = whole.done - before
        if step.counts.done and before >= 2 * LEAST_RUNS and after >= LEAST_RUNS and shortfall > 0:
            explained = shortfall**2 * whole.done / (before * after)
            if explained > best:
                best, found = explained, at
        before += step.counts.done
        shortfall += mean * step.counts.done - sums[at]
    return found if best * (whole.done - 2) >= LEAST_T**2 * (squares - best) else None


def _total(steps: Sequence[Step]) -> TaskCounts:
    return task_stats.total(step.counts for step in steps)
