"""The stored jobs of each task: how many wait, run or are dead, and which took longest.

There is no index on the task column, so only the newest jobs in each state are read.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import datetime
from heapq import nlargest
from typing import Any, NamedTuple

from django.db.models import Count, Q, Value

from ... import conf
from ...models import Job, JobQuerySet, State, TaskTotal
from ..jobs.states import CONDITIONS, WAITING, Status, stored_as
from ..search.selection import select

# The statuses that are counted, by their stored state.
COUNTED = {
    State.READY: (Status.READY, Status.SCHEDULED, Status.RETRYING, Status.BLOCKED),
    State.LEASED: (Status.RUNNING,),
    State.DEAD: (Status.DEAD,),
}
# The newest N jobs are searched for tasks that no worker has counted yet.
RECENT_JOBS = 1000


class JobCounts(NamedTuple):
    """The number of jobs by task and status, and the statuses for which that is a minimum."""

    tasks: defaultdict[str, Counter[str]]
    capped: set[Status]


def count(alias: str, scan_limit: int | None) -> JobCounts:
    """Count the jobs of each task and handler, among about `scan_limit` per stored state."""
    found, settings = JobCounts(defaultdict(Counter), set()), conf.current()
    for state, statuses in COUNTED.items():
        if window := Q() if state == State.LEASED else _newest(alias, state, scan_limit):
            found.capped.update(statuses)
        jobs: Any = Job.objects.using(alias).filter(stored_as([state]), window)
        counts = {status.value: Count("pk", filter=CONDITIONS[status]) for status in statuses}
        for row in jobs.values("task", "queue").annotate(**counts):
            if name := settings.task_or_handler(row.pop("task"), row.pop("queue")):
                found.tasks[name].update(row)
    return found


def slowest(
    jobs: JobQuerySet, task: str, since: datetime, scan_limit: int | None, most: int
) -> dict[int, float]:
    """Return the seconds from claim to finish of a task's slowest done jobs, by ID."""
    done = jobs.filter(stored_as([State.DONE]), _newest(jobs.db, State.DONE, scan_limit))
    # Value() leaves out the task's other names, which have figures of their own.
    done = done.filter(Q(task=Value(task)) | Q(task=""), finished_at__gte=since).order_by()
    rows: Any = done.values_list("pk", "task", "queue", "leased_at", "finished_at")
    name_of = conf.current().task_or_handler
    times = (
        (max(0.0, (end - start).total_seconds()), pk)
        for pk, name, queue, start, end in rows.prefetch_related(None).iterator()
        if start and name_of(name, queue) == task
    )
    return {pk: seconds for seconds, pk in nlargest(most, times)}


def known_names(alias: str) -> set[str]:
    """Return the names of the tasks that have run, or that one of the newest jobs has."""
    counted = set(TaskTotal.objects.using(alias).values_list("name", flat=True))
    newest = Job.objects.using(alias).order_by("-pk").values_list("task", flat=True)[:RECENT_JOBS]
    return (counted - conf.current().handlers).union(newest) - {"", TaskTotal.OTHERS}


def _newest(alias: str, state: str, limit: int | None) -> Q:
    """Return the condition for about the newest `limit` jobs in a state; empty if that is all."""
    column = "pk" if state == State.READY else "finished_at"
    jobs = select(alias, state=WAITING if state == State.READY else state)
    cutoff = limit and jobs.values_list(column, flat=True)[limit:].first()
    return Q((f"{column}__gte", cutoff)) if cutoff else Q()
