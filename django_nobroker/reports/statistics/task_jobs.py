"""The stored jobs of each task: which took longest, and which tasks have any.

There is no index on the task column, so only the newest jobs in each state are read.
"""

from __future__ import annotations

from datetime import datetime
from heapq import nlargest
from typing import Any

from django.db.models import Q, Value

from ... import conf
from ...models import Job, JobQuerySet, State, TaskTotal
from ..jobs.states import stored_as
from ..search.selection import select

# The newest N jobs are searched for tasks that no worker has counted yet.
RECENT_JOBS = 1000


def slowest(
    jobs: JobQuerySet, task: str, since: datetime, scan_limit: int | None, most: int
) -> dict[int, float]:
    """Return the seconds from claim to finish of a task's slowest done jobs, by ID."""
    done = jobs.filter(stored_as([State.DONE]), _newest_done(jobs.db, scan_limit))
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


def _newest_done(alias: str, limit: int | None) -> Q:
    """Return the condition for about the newest `limit` done jobs; empty if that is all."""
    jobs = select(alias, state=State.DONE)
    cutoff = limit and jobs.values_list("finished_at", flat=True)[limit:].first()
    return Q(finished_at__gte=cutoff) if cutoff else Q()
