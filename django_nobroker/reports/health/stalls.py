"""Finds queues that make no progress, whatever the cause.

The health check, the metrics and the admin all use this. Progress is read from the tables, so it
counts whether it was made by a worker, an HTTP client or plain SQL. What an operator does to a job
is no progress.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from itertools import chain
from typing import Any, NamedTuple

from django.db.models import Max, Min, Q

from ...conf import current
from ...db.clock import Now
from ...db.indexes import WrittenOut
from ...exceptions import LeaseLost, Terminated
from ...models import GONE_AFTER, Attempt, Job, Minute, State
from ...models.job import job_subquery
from ...transitions.moves import EXPIRED
from ..presence import Presence
from ..statistics.stats import Waiting

# Finished jobs and failed attempts have no index by queue, so only the latest N are searched.
RECENT_ROWS = 5000
# The times at which a running job showed that it isn't hung.
SIGNS_OF_LIFE = ("leased_at", "progress_at", "steps__saved_at")
# The errors of attempts that somebody else has ended. Only their start shows a worker at work.
ENDED_BY_OTHERS = [f"{error.__module__}.{error.__name__}" for error in (LeaseLost, Terminated)]
# Queue names, each with a time at which it made progress.
Progress = Iterable[tuple[str, datetime]]


class Head(NamedTuple):
    """The job that has waited longest in a queue."""

    id: int
    since: datetime
    now: datetime
    can_expire: bool
    task: str
    priority: int


def without_worker(presence: Presence, heads: Mapping[str, Head]) -> dict[str, bool]:
    """Return the queues that nothing is working through, and whether WORKER_GRACE has passed."""
    alias = presence.alias
    recently = {
        queue: max(head.since, head.now - timedelta(seconds=GONE_AFTER))
        for queue, head in heads.items()
        if not presence.serves(queue)
    }
    abandoned = _idle(alias, recently)
    cutoffs = {
        queue: heads[queue].now - timedelta(seconds=current().options(queue).tolerated_absence)
        for queue in abandoned
    }
    unserved = _idle(alias, {name: at for name, at in cutoffs.items() if heads[name].since <= at})
    return {queue: queue in unserved for queue in abandoned}


def stalled(presence: Presence, heads: Mapping[str, Head], known: Progress = ()) -> dict[str, int]:
    """Return the queues without progress for MAX_WAIT, each with the ID of its first job.

    `known` is progress that the caller has already read.
    """
    alias, overdue = presence.alias, {}
    for queue, head in heads.items():
        options = current().options(queue)
        if (seconds := options.max_wait) is None:
            continue
        if options.tolerated_absence > seconds and not presence.serves(queue):
            seconds = options.tolerated_absence
        max_wait = timedelta(seconds=seconds)
        cutoff = head.now - max_wait
        # Jobs may expire before they have waited for MAX_WAIT, so count expired ones too.
        if head.since <= cutoff or (
            head.can_expire and _has_expired_jobs(alias, queue, cutoff - max_wait, cutoff)
        ):
            overdue[queue] = cutoff
    return {queue: heads[queue].id for queue in _idle(alias, overdue, known)}


def _has_expired_jobs(alias: str, queue: str, since: datetime, due_by: datetime) -> bool:
    """Return whether a job that was due by `due_by` has expired unstarted since `since`."""
    cancelled = Job.objects.using(alias).settled(State.CANCELLED).filter(finished_at__gt=since)
    return cancelled.filter(
        queue=queue, error_class=EXPIRED["error_class"], available_at__lte=due_by
    ).exists()


def heads_of(
    alias: str, waiting: Iterable[Waiting], except_priorities: Collection[int] = ()
) -> dict[str, Head]:
    """Return the longest-waiting due job of each queue."""
    ids = [pk for queue in waiting for pk in queue.heads]
    jobs: Any = Job.objects.using(alias).only(
        "queue", "task", "available_at", "unknown_since", "expires_at", "progress_at", "priority"
    )
    heads: dict[str, Head] = {}
    for job in jobs.annotate(now=Now()).in_bulk(ids).values():
        if job.priority in except_priorities:
            continue
        # A job that workers keep postponing has been due since the first time.
        # One that a gate admitted keeps its old due time, but could not have started earlier.
        since = job.unknown_since or max(job.available_at, job.progress_at or job.available_at)
        if since <= (heads[job.queue].since if job.queue in heads else job.now):
            can_expire = job.expires_at is not None
            heads[job.queue] = Head(job.pk, since, job.now, can_expire, job.task, job.priority)
    return heads


def moving_below_zero(alias: str, queue: str, since: datetime) -> set[int]:
    """Return the negative priorities at which a queue's jobs have started or succeeded since."""
    jobs: Any = Job.objects.using(alias).order_by()
    running = jobs.filter(WrittenOut("state", (State.LEASED,)), leased_at__gt=since)
    done = jobs.settled(State.DONE).filter(finished_at__gt=since).order_by("-finished_at")
    lanes = chain(
        *(rows.values_list("queue", "priority")[:RECENT_ROWS] for rows in (running, done))
    )
    return {priority for name, priority in lanes if name == queue and priority < 0}


def _idle(alias: str, cutoffs: Mapping[str, datetime], known: Progress = ()) -> set[str]:
    """Return the queues where no attempt has started, progressed or ended since the cutoff."""
    idle = set(cutoffs)
    if idle:
        for queue, time in chain(known, _progress(alias, min(cutoffs.values()))):
            if queue in idle and time > cutoffs[queue]:
                idle.remove(queue)
                if not idle:
                    break
    return idle


def has_progress(alias: str, seconds: float) -> bool:
    """Return whether any attempt has started, progressed or ended in the last N seconds."""
    since = datetime.now(UTC) - timedelta(seconds=seconds)
    return any(time > since for _queue, time in _progress(alias, since))


def _progress(alias: str, since: datetime) -> Iterator[tuple[str, datetime]]:
    """Yield queues with a time at which they made progress, from the cheapest query first."""
    jobs: Any = Job.objects.using(alias).order_by()
    running = jobs.filter(WrittenOut("state", (State.LEASED,)), unknown_since__isnull=True)
    for queue, *times in running.values_list("queue").annotate(*map(Max, SIGNS_OF_LIFE)):
        yield queue, max(filter(None, times), default=since)
    # The per-minute counters cover jobs that are deleted already. A recovered job has no run time.
    has_run = Q(done__gt=0) | Q(run_seconds__gt=0)
    minutes = Minute.objects.using(alias).filter(has_run, minute__gt=since)
    yield from minutes.values_list("queue").annotate(Max("minute"))
    # Programs that lease jobs themselves do not write those counters.
    for state in (State.DONE, State.DEAD):
        finished = jobs.settled(state).filter(finished_at__gt=since).order_by("-finished_at")
        rows = finished.values_list("queue", "finished_at", "error_class")[:RECENT_ROWS]
        for queue, time, error in rows:
            if error not in ENDED_BY_OTHERS:
                yield queue, time
    attempts = Attempt.objects.using(alias)
    latest = attempts.aggregate(pk=Max("pk"))["pk"] or 0
    failed = attempts.filter(pk__gt=latest - RECENT_ROWS, ended_at__gt=since)
    rows = failed.values_list(job_subquery("queue"), "started_at", "ended_at", "error_class")
    for queue, start, end, error in rows:
        yield queue, (start or since) if error in ENDED_BY_OTHERS else end


def with_expired_leases(presence: Presence) -> Iterator[str]:
    """Yield the queues with an expired lease that should have been recovered by now."""
    expired: Any = Job.objects.using(presence.alias).expired().order_by()
    holders = expired.values_list("queue", "leased_by")
    for queue, holder, since, now in holders.annotate(Min("lease_expires_at"), now=Max(Now())):
        options = current().options(queue)
        if holder in presence.identities:
            # An atomic job may lock its own row. Then the lease can be neither renewed nor taken.
            continue
        if presence.is_silenced:
            grace = options.max_wait or math.inf
        elif presence.serves(queue):
            # After an outage, the holder gets one more visibility timeout to renew its lease.
            grace = options.visibility_timeout + GONE_AFTER
        else:
            grace = options.tolerated_absence
        if (now - since).total_seconds() >= grace:
            yield queue
