"""Which tasks have slowed down, and since when.

Chance must not look like a slowdown, so it takes several runs as evidence. Histograms are costly
to read, so the database first picks the candidates by their mean run times.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from django.db.models import Case, F, Sum, When

from ...models import TaskInterval, TaskTotal
from ...values.task_counts import COLUMNS, TaskCounts
from ..statistics import periods, task_stats
from .failing import DAY, HOUR, MINUTE

# A task is slow if its median has about doubled and grown by N seconds.
SLOWER = 1.9
LEAST_SECONDS = 0.1
# That takes N successes since the change and twice as many before, and this value of Student's t.
LEAST_RUNS = 5
LEAST_T = 6
# A task is a candidate if its mean has risen by this factor. It is below SLOWER, because the means
# are compared only at the ages in SPLITS, in minutes and in hours.
CANDIDATE = 1.7
SPLITS = {TaskInterval.MINUTE: (0, 1, 3, 8, 20), TaskInterval.HOUR: (0, 1, 3, 7, 14, 23)}


class Step(NamedTuple):
    """A task's attempts in one minute, or in a longer interval that begins at `start`."""

    start: datetime
    counts: TaskCounts


class Slowdown(NamedTuple):
    """A task's slowdown, with the figures of its finding."""

    task: str
    since: datetime
    figures: dict[str, Any]
    run_seconds: float


def find(alias: str, now: datetime) -> list[Slowdown]:
    """Return the slowdowns that began in the last day and still last, the costliest first."""
    day = periods.DAY.edges(now)[0]
    if not (candidates := set(_candidates(alias, day - DAY, now))):
        return []
    rows = task_stats.intervals(alias, day - DAY, now).filter(task__in=candidates).order_by("start")
    by_task: dict[int, dict[datetime, TaskCounts]] = defaultdict(lambda: defaultdict(TaskCounts))
    for pk, start, *row in rows.values_list("task", "start", *COLUMNS):
        # The day before is one step.
        by_task[pk][max(start, day - HOUR)].add(TaskCounts.from_row(*row))
    # The run times of different tasks can't be compared.
    totals = TaskTotal.objects.using(alias).filter(pk__in=candidates).exclude(name=TaskTotal.OTHERS)
    slowdowns = []
    for pk, task in totals.values_list("pk", "name"):
        steps = [Step(start, counts) for start, counts in by_task[pk].items() if counts.attempts]
        if (first := slow_from(steps)) is not None:
            slowdowns.append(_slowdown(task, steps[:first], steps[first:], now))
    return sorted(slowdowns, key=lambda slowdown: -slowdown.run_seconds)


def _slowdown(task: str, before: Sequence[Step], after: Sequence[Step], now: datetime) -> Slowdown:
    since = after[0].start
    during = _total(after)
    figures = {
        "failed": during.failed,
        "attempts": during.attempts,
        "began": "minute" if since >= task_stats.minutes_from(now) else "hour",
        "seconds": during.run_time(50),
        "seconds_before": _total(before).run_time(50),
    }
    return Slowdown(task, since, figures, during.run_seconds)


def _candidates(alias: str, start: datetime, now: datetime) -> Iterator[int]:
    """Yield the IDs of the tasks whose mean run time has risen at one of the SPLITS."""
    minute = now.replace(second=0, microsecond=0)
    hours = _sums(alias, TaskInterval.HOUR, minute.replace(minute=0), start)
    minutes = _sums(alias, TaskInterval.MINUTE, minute) if hours else {}
    for pk, by_hour in hours.items():
        all_runs, all_seconds = by_hour[-1]
        for runs, seconds in [*minutes.get(pk, ()), *by_hour]:
            if runs < LEAST_RUNS or all_runs - runs < 2 * LEAST_RUNS:
                continue
            mean_before = (all_seconds - seconds) / (all_runs - runs)
            if seconds / runs >= max(CANDIDATE * mean_before, LEAST_SECONDS / 2):
                yield pk


def _sums(
    alias: str, length: int, newest: datetime, start: datetime | None = None
) -> dict[int, list[tuple[int, float]]]:
    """Return each task's attempts and seconds since each split, and finally since `start`."""
    splits = [newest - age * length * MINUTE for age in SPLITS[length]]
    whens = [When(start__gte=split, then=place) for place, split in enumerate(splits)]
    rows = TaskInterval.objects.using(alias).filter(minutes=length, start__gte=start or splits[-1])
    bands = rows.annotate(band=Case(*whens, default=len(splits))).values_list("task", "band")
    totals = bands.annotate(runs=Sum(F("done") + F("failed")), seconds=Sum("run_seconds"))
    sums: dict[int, list[tuple[int, float]]] = defaultdict(list)
    for pk, _band, runs, seconds in totals.order_by("task", "band"):
        newer_runs, newer_seconds = sums[pk][-1] if sums[pk] else (0, 0.0)
        sums[pk].append((newer_runs + runs, newer_seconds + seconds))
    return sums


def slow_from(steps: Sequence[Step]) -> int | None:
    """Return the index of the step since which a task has been slow, if it still is.

    For example, 20 steps with run times near 1 s and then 10 near 3 s give 20. Five more runs
    of 1 s end the slowdown.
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
