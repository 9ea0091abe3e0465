"""The latest failed attempts, and the queues in which nothing succeeds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Max

from ... import sql
from ...conf import current
from ...db.clock import Ahead, Now
from ...exceptions import Interrupted, LeaseLost
from ...models import Attempt, Job, Minute, State
from ...outcomes import Retry
from ..statistics.activity import Activity, total
from .stalls import RECENT_ROWS, Progress

# A queue is failing if this many jobs have failed since its last success, within these seconds.
FAILING_JOBS = 3
FAILING_WITHIN = 3600

RETRY, LOST, INTERRUPTED = (
    f"{error.__module__}.{error.__name__}" for error in (Retry, LeaseLost, Interrupted)
)
# A deploy causes these too, so they say nothing about the job.
NO_ERRORS = (LOST, INTERRUPTED)


class FailedAttempt(NamedTuple):
    """A failed attempt, with its age in seconds and the present state of its job."""

    id: int
    job: int
    number: int
    error_class: str
    ended_at: datetime
    age: float
    task: str
    queue: str
    state: str
    attempts: int


def latest(alias: str, seconds: float) -> list[FailedAttempt]:
    """Return up to RECENT_ROWS attempts of the last N seconds, oldest first."""
    attempts = Attempt.objects.using(alias)
    newest, now = attempts.order_by("-pk").values_list("pk", Now()).first() or (0, None)
    if now is None:
        return []
    recent = attempts.filter(pk__gt=newest - RECENT_ROWS, ended_at__gt=Ahead(-seconds))
    rows: list[Any] = list(
        recent.order_by("pk").values_list("pk", "job", "number", "error_class", "ended_at")
    )
    if not rows:
        return []
    # Not a join, which outdated statistics can make quadratic.
    connection, columns = connections[alias], ("id", "task", "queue", "state", "attempts")
    read = sql.dialect(connection).read_jobs(connection, columns, {row[1] for row in rows})
    name_of = current().task_or_handler
    jobs = {pk: (name_of(task, queue), queue, state, used) for pk, task, queue, state, used in read}
    return [
        FailedAttempt(pk, job, number, error, time, (now - time).total_seconds(), *jobs[job])
        for pk, job, number, error, time in rows
        if job in jobs
    ]


def failing(
    alias: str, attempts: Iterable[FailedAttempt], done: Progress | None
) -> dict[str, int | None]:
    """Return the queues in which jobs run but none succeeds, each with the job that failed last.

    A single dead job counts if nothing else in its queue has succeeded within FAILING_WITHIN.
    The job is None if KEEP_DEAD has already deleted it. `done` is the minutes of the last hour in
    which jobs succeeded, oldest first, if the caller has already read them.
    """
    failures = _unresolved(attempts)
    deleted = _deleted_deaths(alias)
    successes = _last_successes(alias, done) if failures or deleted else {}
    found: dict[str, int | None] = {}
    for queue, minutes in deleted.items():
        success = successes.get(queue)
        if success is None or sum(n for time, n in minutes if time >= success) >= FAILING_JOBS:
            found[queue] = None
    for queue, failed in failures.items():
        success = successes.get(queue)
        jobs = {one.job: one.state for one in failed if success is None or one.ended_at > success}
        if len(jobs) >= FAILING_JOBS or (success is None and State.DEAD in jobs.values()):
            found[queue] = failed[-1].job
    return found


def may_be_failing(hour: Sequence[Activity]) -> bool:
    """Return whether a queue's last hour needs `failing`. Not if it has just finished a job."""
    done = [place for place, step in enumerate(hour) if step.done]
    if not done:
        return any(step.failed for step in hour)
    return done[-1] < len(hour) - 2 and total(hour[done[-1] :]).failed >= FAILING_JOBS


def _unresolved(attempts: Iterable[FailedAttempt]) -> dict[str, list[FailedAttempt]]:
    """Return the recent attempts of the jobs that are dead or await a retry, by queue."""
    found = defaultdict(list)
    for one in attempts:
        # A job that was requeued or interrupted has no attempts.
        awaits_retry = one.state == State.READY and one.attempts
        if one.age < FAILING_WITHIN and (awaits_retry or one.state == State.DEAD):
            found[one.queue].append(one)
    return found


def _deleted_deaths(alias: str) -> dict[str, list[tuple[datetime, int]]]:
    """Return the recent deaths per minute of the queues that don't keep their dead jobs so long."""
    settings = current()
    if all(one.keep_dead is None for one in (settings.defaults, *settings.queues.values())):
        return {}
    found = defaultdict(list)
    minutes = Minute.objects.using(alias).filter(minute__gt=Ahead(-FAILING_WITHIN), dead__gt=0)
    for queue, minute, dead in minutes.values_list("queue", "minute", "dead"):
        if (seconds := settings.options(queue).keep_dead) is not None and seconds < FAILING_WITHIN:
            found[queue].append((minute, dead))
    return found


def _last_successes(alias: str, minutes: Progress | None) -> dict[str, datetime]:
    """Return when a job of each queue last succeeded, if that was within FAILING_WITHIN."""
    since = Ahead(-FAILING_WITHIN)
    done: Any = Job.objects.using(alias).settled(State.DONE).filter(finished_at__gt=since)
    rows = done.order_by("-finished_at").values_list("queue", "finished_at")[:RECENT_ROWS]
    found = dict(reversed(list(rows)))
    # The counters cover the jobs that are deleted already, but only by the minute.
    if minutes is None:
        counted = Minute.objects.using(alias).filter(minute__gt=since, done__gt=0)
        minutes = counted.values_list("queue").annotate(Max("minute"))
    for queue, minute in dict(minutes).items():
        if queue not in found or found[queue] < minute:
            found[queue] = minute + timedelta(minutes=1)
    return found
