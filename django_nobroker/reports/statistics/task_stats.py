"""Each task's successes, failures and run times in a period, and in the period before.

Workers count them (see `events.task_counters`), so they don't depend on which jobs are still
stored. They lag by up to ten seconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from django.db.models import Q, QuerySet

from ...compat import cached_property
from ...models import TaskInterval, TaskTotal
from ...values.task_counts import COLUMNS, TaskCounts
from .periods import Period


@dataclass
class TaskStats:
    """The counts of one task in each step of a period, and in the whole period before."""

    steps: list[TaskCounts] = field(default_factory=list)
    before: TaskCounts = field(default_factory=TaskCounts)

    @cached_property
    def current(self) -> TaskCounts:
        """The sum of the steps."""
        return total(self.steps)


class TaskReport(NamedTuple):
    """The tasks that had an attempt in a period or in the one before."""

    tasks: dict[str, TaskStats]
    # The start of each step, and the end of the last one, which is in the future.
    edges: list[datetime]
    # When workers first counted any task, or None if they never have.
    since: datetime | None

    @property
    def has_before(self) -> bool:
        """Whether workers were already counting in the period before."""
        return self.since is not None and self.since < self.edges[0]

    @property
    def has_all_of_before(self) -> bool:
        """Whether workers were counting throughout the period before, so that its sums are true."""
        start, end = self.edges[0], self.edges[-1]
        return self.since is not None and self.since <= start - (end - start)


def report(
    alias: str,
    period: Period,
    task: str | None = None,
    now: datetime | None = None,
) -> TaskReport:
    """Return the figures of one task, or of all. Steps of less than an hour are kept for hours."""
    totals = list(TaskTotal.objects.using(alias).only("name", "since"))
    names = {one.pk: one.name for one in totals}
    length = TaskInterval.MINUTE if period.minutes < TaskInterval.HOUR else TaskInterval.HOUR
    edges = period.edges(now or datetime.now(UTC))
    rows = TaskInterval.objects.using(alias).filter(
        minutes=length,
        start__gte=edges[0] - timedelta(seconds=period.seconds),
    )
    if task is not None:
        rows = rows.filter(task=TaskTotal.id_of(task))
    # The counts by task and place. Place 0 is the period before, and the steps follow.
    found: dict[int, dict[int, TaskCounts]] = defaultdict(lambda: defaultdict(TaskCounts))
    for pk, start, *row in rows.values_list("task", "start", *COLUMNS):
        # The last step has no end here, because the database's clock may be ahead of ours.
        place = bisect_right(edges, start, hi=period.steps)
        places, counts = found[pk], TaskCounts.from_row(*row)
        if place in places:
            places[place].add(counts)
        else:
            # Most steps have one row, and adding it to empty counts would copy its histogram.
            places[place] = counts
    tasks = {}
    for pk, name in names.items():
        if pk in found:
            before, *steps = (found[pk][place] for place in range(period.steps + 1))
            tasks[name] = TaskStats(steps, before)
    return TaskReport(tasks, edges, min((one.since for one in totals), default=None))


def minutes_from(now: datetime) -> datetime:
    """Return the time from which `intervals` has minutes: the start of the previous hour."""
    return now.replace(minute=0, second=0, microsecond=0) - timedelta(hours=1)


def intervals(alias: str, start: datetime, now: datetime) -> QuerySet[TaskInterval]:
    """Return rows that count each attempt since `start` once: hours, and then minutes."""
    hours = Q(minutes=TaskInterval.HOUR, start__gte=start, start__lt=minutes_from(now))
    minutes = Q(minutes=TaskInterval.MINUTE, start__gte=minutes_from(now))
    return TaskInterval.objects.using(alias).filter(hours | minutes)


def total(steps: Iterable[TaskCounts]) -> TaskCounts:
    """Return the sum of several counts."""
    summed = TaskCounts()
    for step in steps:
        summed.add(step)
    return summed


def among_others(alias: str, tasks: Iterable[str]) -> set[str]:
    """Return which of these tasks have no figures of their own, because too many others do."""
    counted = set(TaskTotal.objects.using(alias).values_list("name", flat=True))
    return set(tasks) - counted if TaskTotal.OTHERS in counted else set()
