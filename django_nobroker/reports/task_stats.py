"""Counts, failure rates and run times per task, computed from the job rows.

There is no index on the task column, so only the newest jobs are read. Done and dead jobs always
cover the same period: dead ones are kept longer, and would otherwise inflate the failure rate.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from math import ceil
from typing import Any, NamedTuple

from django.db.models import Count, Q, Value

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

    def add(self, job: FinishedJob) -> None:
        """Count a finished job."""
        self.counts[job.state] += 1
        if job.state != State.CANCELLED:
            self.attempts += job.attempts
        if job.run_time is not None:
            self.run_times.append(job.run_time)

    def run_time(self, percentile: int) -> float | None:
        """Return a percentile of the run times in seconds, or None if no job is done."""
        rank = ceil(len(self.run_times) * percentile / 100)
        return sorted(self.run_times)[rank - 1] if rank else None


class FinishedJob(NamedTuple):
    """What the charts need to know of a job. Only a done job has a run time."""

    pk: int
    state: str
    attempts: int
    finished_at: datetime
    run_time: float | None


class TaskReport(NamedTuple):
    """The figures by task, the start of their period, and whether the scan limit was reached."""

    tasks: dict[str, TaskStats]
    since: datetime | None
    is_cut: bool
    # Empty in a report on all tasks.
    finished: list[FinishedJob]


def report(
    alias: str, scan_limit: int | None, task: str | None, start: datetime | None, now: datetime
) -> TaskReport:
    """Return the figures of one task or all, from about `scan_limit` jobs per stored state.

    Jobs that finished before `start` are left out.
    """
    wanted = max(filter(None, [_retained_since(now), start]), default=None)
    cutoffs = [_cutoff(alias, state, "finished_at", scan_limit) for state in SETTLED]
    since = max(filter(None, [wanted, *cutoffs]), default=None)
    last_omitted = _cutoff(alias, State.READY, "pk", scan_limit) or 0
    jobs: Any = Job.objects.using(alias).filter(Q(task=Value(task)) if task else ~Q(task=""))
    tasks: dict[str, TaskStats] = defaultdict(TaskStats)
    # One query per index.
    for condition in (stored_as([State.READY]) & Q(pk__gt=last_omitted), stored_as([State.LEASED])):
        counts = {status: Count("pk", filter=matches) for status, matches in CONDITIONS.items()}
        for row in jobs.filter(condition).values("task").annotate(**counts):
            tasks[row.pop("task")].counts.update(row)
    finished = []
    for name, job in _finished(jobs.filter(finished_at__gte=since) if since else jobs):
        tasks[name].add(job)
        if task:
            finished.append(job)
    return TaskReport(dict(tasks), since, bool(last_omitted) or since != wanted, finished)


def _finished(jobs: Any) -> Iterator[tuple[str, FinishedJob]]:
    """Yield each finished job with its task."""
    columns = ("task", "pk", "state", "attempts", "leased_at", "finished_at")
    rows = jobs.filter(stored_as(SETTLED)).values_list(*columns)
    for task, pk, state, attempts, start, end in rows.iterator():
        ran = max(0.0, (end - start).total_seconds()) if start and state == State.DONE else None
        yield task, FinishedJob(pk, state, attempts, end, ran)


def _retained_since(now: datetime) -> datetime | None:
    """Return the time before which done jobs are deleted by default, or None."""
    keep = conf.current().defaults.keep_done
    if keep is None or keep > now.timestamp():
        return None
    return now - timedelta(seconds=max(keep, MIN_PERIOD))


def _cutoff(alias: str, state: str, column: str, limit: int | None) -> Any:
    """Return a column of the first job beyond the newest `limit` in a state, or None."""
    if limit is None:
        return None
    return select(alias, state=state).values_list(column, flat=True)[limit:].first()
