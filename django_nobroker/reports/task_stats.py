"""Counts, failure rates and run times per task, computed from the job rows.

There is no index on the task column, so only the newest jobs are read. Done and dead jobs always
cover the same period: dead ones are kept longer, and would otherwise inflate the failure rate.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from math import ceil
from typing import Any, NamedTuple

from django.db.models import Count, Q, Sum, Value

from .. import conf
from ..models import SETTLED, Job, State
from .selection import select
from .states import CONDITIONS, Status, stored_as

# The shortest period covered, in seconds, however short KEEP_DONE is.
MIN_PERIOD = 3600


@dataclass(slots=True)
class TaskStats:
    """The figures of one task."""

    counts: Counter[str] = field(default_factory=Counter)
    # The attempts of done and dead jobs.
    attempts: int = 0
    # Seconds from claim to ack, for each done job.
    run_times: list[float] = field(default_factory=list)

    @property
    def failed_attempts(self) -> int:
        """The number of attempts that failed."""
        return max(0, self.attempts - self.counts[Status.DONE])

    @property
    def failure_rate(self) -> float | None:
        """The share of attempts that failed, or None if there were no attempts."""
        return self.failed_attempts / self.attempts if self.attempts else None

    def run_time(self, percentile: int) -> float | None:
        """Return a percentile of the run times in seconds, or None if no job is done."""
        rank = ceil(len(self.run_times) * percentile / 100)
        return sorted(self.run_times)[rank - 1] if rank else None


class TaskReport(NamedTuple):
    """The figures by task, the start of their period, and whether the scan limit was reached."""

    tasks: dict[str, TaskStats]
    since: datetime | None
    is_cut: bool


def report(alias: str, scan_limit: int | None, task: str | None = None) -> TaskReport:
    """Return the figures of one task or all, from about `scan_limit` jobs per stored state."""
    retained = _retained_since()
    cutoffs = [_cutoff(alias, state, "finished_at", scan_limit) for state in SETTLED]
    since = max(filter(None, [retained, *cutoffs]), default=None)
    last_omitted = _cutoff(alias, State.READY, "pk", scan_limit) or 0
    period = Q(finished_at__gte=since) if since else Q()
    jobs: Any = Job.objects.using(alias).filter(Q(task=Value(task)) if task else ~Q(task=""))
    tasks: dict[str, TaskStats] = defaultdict(TaskStats)
    # One query per index.
    for condition in (
        stored_as([State.READY]) & Q(pk__gt=last_omitted),
        stored_as([State.LEASED]),
        stored_as(SETTLED) & period,
    ):
        counts = {status: Count("pk", filter=matches) for status, matches in CONDITIONS.items()}
        tried = Sum("attempts", filter=Q(state__in=[State.DONE, State.DEAD]), default=0)
        for row in jobs.filter(condition).values("task").annotate(tried=tried, **counts):
            stats = tasks[row.pop("task")]
            stats.attempts += row.pop("tried")
            stats.counts.update(row)
    done = jobs.filter(stored_as([State.DONE]), period, leased_at__isnull=False)
    for name, start, end in done.values_list("task", "leased_at", "finished_at").iterator():
        tasks[name].run_times.append(max(0.0, (end - start).total_seconds()))
    return TaskReport(dict(tasks), since, is_cut=bool(last_omitted) or since != retained)


def _retained_since() -> datetime | None:
    """Return the time before which done jobs are deleted by default, or None."""
    keep, now = conf.current().defaults.keep_done, datetime.now(UTC)
    if keep is None or keep > now.timestamp():
        return None
    return now - timedelta(seconds=max(keep, MIN_PERIOD))


def _cutoff(alias: str, state: str, column: str, limit: int | None) -> Any:
    """Return a column of the first job beyond the newest `limit` in a state, or None."""
    if limit is None:
        return None
    return select(alias, state=state).values_list(column, flat=True)[limit:].first()
