"""Finds queues that have work and make no progress, whatever the cause.

The health check, the metrics and the admin all use this. Progress is read from the tables, so it
counts whether it was made by a worker, an HTTP client or plain SQL.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import chain
from typing import Any, NamedTuple

from django.db.models import Max, Min

from ..clock import Now
from ..conf import current
from ..indexes import WrittenOut
from ..models import GONE_AFTER, Attempt, Job, Minute, QueueControl, State
from ..transitions.moves import EXPIRED
from .stats import Waiting, served_now, serves

# Finished jobs and failed attempts have no index by queue, so only the latest N are searched.
RECENT_ROWS = 5000
# Queue names, each with a time at which it made progress.
Progress = Iterable[tuple[str, datetime]]


class Stalls(NamedTuple):
    """The unpaused queues that need attention."""

    # No progress for MAX_WAIT. Maps each queue to the ID of the job that has waited longest.
    stalled: dict[str, int]
    # Jobs are due, no worker serves the queue, and no other program is working through it.
    unserved: set[str]
    # A lease has expired, and should have been recovered by now.
    expired: set[str]


class Head(NamedTuple):
    """The job that has waited longest in a queue."""

    id: int
    since: datetime
    now: datetime
    can_expire: bool


def find(alias: str, waiting: Mapping[str, Waiting], served: Sequence[Sequence[str]]) -> Stalls:
    """Return the stalls, given the results of `stats.waiting()` and `stats.served_now()`."""
    paused = set(QueueControl.objects.using(alias).values_list("queue", flat=True))
    heads = heads_of(alias, (waiting[name] for name in waiting.keys() - paused))
    unserved = {
        queue: max(head.since, head.now - timedelta(seconds=GONE_AFTER))
        for queue, head in heads.items()
        if not any(serves(names, queue) for names in served)
    }
    return Stalls(
        stalled=stalled(alias, heads),
        unserved=_idle(alias, unserved),
        expired=set(with_expired_leases(alias, served)) - paused,
    )


def stalled(alias: str, heads: Mapping[str, Head], known: Progress = ()) -> dict[str, int]:
    """Return `Stalls.stalled`. `known` is progress that the caller has already read."""
    overdue = {}
    for queue, head in heads.items():
        if (seconds := current().options(queue).max_wait) is not None:
            max_wait = timedelta(seconds=seconds)
            cutoff = head.now - max_wait
            # Jobs that expire never get old enough, so their predecessors count as well.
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


def heads_of(alias: str, waiting: Iterable[Waiting]) -> dict[str, Head]:
    """Return the longest-waiting due job of each queue."""
    ids = [pk for queue in waiting for pk in queue.heads]
    jobs: Any = Job.objects.using(alias).only(
        "queue", "available_at", "unknown_since", "expires_at"
    )
    heads: dict[str, Head] = {}
    for job in jobs.annotate(now=Now()).in_bulk(ids).values():
        # A job that workers keep postponing has been due since the first time.
        since = job.unknown_since or job.available_at
        if since <= (heads[job.queue].since if job.queue in heads else job.now):
            heads[job.queue] = Head(job.pk, since, job.now, job.expires_at is not None)
    return heads


def _idle(alias: str, cutoffs: Mapping[str, datetime], known: Progress = ()) -> set[str]:
    """Return the queues where no attempt has started, saved a step or ended since the cutoff."""
    idle = set(cutoffs)
    if idle:
        for queue, time in chain(known, _progress(alias, min(cutoffs.values()))):
            if queue in idle and time > cutoffs[queue]:
                idle.remove(queue)
                if not idle:
                    break
    return idle


def _progress(alias: str, since: datetime) -> Iterator[tuple[str, datetime]]:
    """Yield queues with a time at which they made progress, from the cheapest query first."""
    jobs: Any = Job.objects.using(alias).order_by()
    running = jobs.filter(WrittenOut("state", (State.LEASED,)), unknown_since__isnull=True)
    times = running.values_list("queue").annotate(Max("leased_at"), Max("steps__saved_at"))
    for queue, leased_at, saved_at in times:
        yield queue, max(leased_at or since, saved_at or since)
    # The per-minute counters cover jobs that KEEP_DONE has already deleted.
    minutes = Minute.objects.using(alias).filter(minute__gt=since)
    yield from minutes.values_list("queue").annotate(Max("minute"))
    # Programs that lease jobs themselves do not write those counters.
    for state in (State.DONE, State.DEAD):
        finished = jobs.settled(state).filter(finished_at__gt=since).order_by("-finished_at")
        yield from finished.values_list("queue", "finished_at")[:RECENT_ROWS]
    attempts = Attempt.objects.using(alias)
    latest = attempts.aggregate(pk=Max("pk"))["pk"] or 0
    failed = attempts.filter(pk__gt=latest - RECENT_ROWS, ended_at__gt=since)
    yield from failed.values_list("job__queue", "ended_at")


def with_expired_leases(alias: str, served: Sequence[Sequence[str]] | None = None) -> Iterator[str]:
    """Yield the queues with an expired lease that should have been recovered by now."""
    expired: Any = Job.objects.using(alias).expired().order_by().values_list("queue")
    for queue, since, now in expired.annotate(since=Min("lease_expires_at"), now=Max(Now())):
        # After an outage, workers give the holder one more visibility timeout to renew its lease.
        grace = current().options(queue).visibility_timeout + GONE_AFTER
        served = served_now(alias) if served is None else served
        is_served = any(serves(names, queue) for names in served)
        if not is_served or (now - since).total_seconds() > grace:
            yield queue
