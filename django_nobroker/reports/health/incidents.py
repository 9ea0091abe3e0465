"""Which tasks are failing or have slowed down now, and since when.

Chance must not look like an incident, so each rule needs several attempts as evidence.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

from ...models import TaskTotal
from ...values.task_counts import TaskCounts
from ..statistics import periods, task_stats
from ..statistics.periods import Period
from ..statistics.stats import QueueOverview

# A task fails if it has at least N more failures than the tolerated share of its attempts.
TOLERATED = 0.1
LEAST_EXCESS = 2.5
# One success shows that a task has recovered, if it hasn't failed for this long.
QUIET = timedelta(minutes=15)
# A task is slow if its median has about doubled and grown by N seconds.
SLOWER = 1.9
LEAST_SECONDS = 0.01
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


def find(alias: str, now: datetime) -> tuple[list[Incident], list[Incident]]:
    """Return the failing tasks and the slow ones, the worst first."""
    hours = task_stats.report(alias, periods.DAY, now=now)
    # These replace the last two of the hours.
    minutes = task_stats.report(alias, Period(61 + now.minute, 1), now=now)
    failing: list[Incident] = []
    slow: list[Incident] = []
    for task, stats in hours.tasks.items():
        if not stats.current.attempts:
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
    return failing, slow


def of_queue(queue: QueueOverview, now: datetime) -> Incident | None:
    """Apply the rule for failing tasks to the last hour of a whole queue."""
    steps = [Step(one.begins, TaskCounts(one.done, one.failed, one.dead)) for one in queue.hour]
    steps = [step for step in steps if step.counts.attempts]
    if (at := failing_from(steps, now)) is None:
        return None
    return Incident(
        task="",
        since=steps[at].start,
        is_exact=True,
        is_older=steps[at].start == queue.hour[0].begins,
        during=_total(steps[at:]),
        before=_total(steps[:at]),
        failed_last_hour=_total(steps).failed,
    )


def failing_from(steps: Sequence[Step], now: datetime) -> int | None:
    """Return the index of the step since which a task has been failing, if it still is."""
    excess, most, first = 0.0, 0.0, None
    for at in reversed(range(len(steps))):
        excess += steps[at].counts.failed - TOLERATED * steps[at].counts.attempts
        # One stray failure before an outage must not move its start.
        if excess > most + (1 if first not in (None, at + 1) else 0):
            most, first = excess, at
        elif excess < most - 2 * LEAST_EXCESS:
            break
    if first is None:
        return None
    last = max(at for at, step in enumerate(steps) if step.counts.failed)
    during = _total(steps[first : last + 1])
    expected_failures = _total(steps[last + 1 :]).done * during.failed / during.attempts
    is_quiet = now - steps[last].start > QUIET
    if expected_failures > LEAST_EXCESS or (is_quiet and _total(steps[last:]).done):
        return None
    # A rare task may have only one attempt.
    has_died = during.dead and not _total(steps[first:]).done
    return first if most >= LEAST_EXCESS or has_died else None


def slow_from(steps: Sequence[Step]) -> int | None:
    """Return the index of the step since which a task has been slow, if it still is."""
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
