"""A task's finished jobs in intervals that begin at round times of the current time zone.

The intervals neither overlap nor leave gaps, also when the clocks change. None begins before the
period that the report covers, where it would suggest that no job ran.
"""

from __future__ import annotations

from bisect import bisect_right
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from math import ceil
from typing import NamedTuple

from django.utils import timezone

from .task_stats import TaskReport, TaskStats

HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
# The shortest of these lengths that needs at most N intervals is used, or else whole days.
LENGTHS = [timedelta(minutes=count) for count in (1, 2, 5, 10, 15, 30, 60, 180, 360, 720)]
MOST_INTERVALS = 64


class Interval(NamedTuple):
    """The jobs that finished from `start` until before `end`."""

    start: datetime
    end: datetime
    stats: TaskStats


def intervals(report: TaskReport, start: datetime | None, now: datetime) -> list[Interval]:
    """Return the intervals until now. Without `start`, they cover all jobs and the last hour."""
    ends = [job.finished_at for job in report.finished]
    first = max(filter(None, [start or min([now - HOUR, *ends]), report.since]))
    # The database's clock may be ahead of ours.
    edges = _edges(first, max([now, *ends]))
    edges[0] = max(edges[0], report.since or edges[0])
    found = [Interval(begin, end, TaskStats()) for begin, end in pairwise(edges)]
    for job in report.finished:
        found[bisect_right(edges, job.finished_at) - 1].stats.add(job)
    return found


def _edges(first: datetime, last: datetime) -> list[datetime]:
    """Return round times in UTC, from at or before `first` until after `last`."""
    least = (last - first) / MOST_INTERVALS
    length = next((one for one in LENGTHS if one >= least), ceil(least / DAY) * DAY)
    time = timezone.localtime(first).replace(hour=0, minute=0, second=0, microsecond=0, fold=0)
    # Arithmetic in a local zone follows the clock, which keeps long intervals at round times.
    # Short ones need UTC, so that the hour that repeats gets intervals of its own.
    if length <= HOUR:
        time = time.astimezone(UTC)
    edges = [time.astimezone(UTC)]
    while edges[-1] <= last:
        time += length
        edges.append(time.astimezone(UTC))
    return edges[bisect_right(edges, first) - 1 :]
