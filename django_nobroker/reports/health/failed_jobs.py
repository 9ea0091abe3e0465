"""Reads the jobs that have failed in the last day, and haven't succeeded or been dealt with.

Every read is bounded, and one task's flood of failures must not hide those of another.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db.models import Case, Exists, OuterRef, Q, When

from ... import conf
from ...models import Job, Minute, State, Ticket
from ...models.membership import Among
from ...transitions.moves import EXPIRED
from ...values import metadata
from ...values.recurrence import slot_of
from .failing import DAY, WINDOW_JOBS, FailedJob
from .failures import NO_ERRORS, RETRY, FailedAttempt
from .stalls import RECENT_ROWS

# A job keeps failing if it has failed N times.
REPEATED = 3
# Behind a flood of failed attempts, the newest N jobs are searched for retries of other tasks.
BEHIND_FLOOD = 50_000
_IS_SUCCESSOR = Q(metadata_text__contains=metadata.FAILURES_TEXT)
_COLUMNS = (
    *("id", "task", "queue", "state", "attempts", "error_class", "job_id", "gated"),
    *("created_at", "started_at", "finished_at", "successor_metadata"),
)


class Subject(NamedTuple):
    """A task or handler, or else a queue whose jobs have neither."""

    task: str
    queue: str = ""


class FailedJobs(NamedTuple):
    """The failed jobs of each subject."""

    by_subject: dict[Subject, list[FailedJob]]
    # The queues and minutes with deaths that KEEP_DEAD has deleted, or that weren't read.
    unread_deaths: list[tuple[str, datetime]]


def read(alias: str, now: datetime, attempts: Sequence[FailedAttempt]) -> FailedJobs:
    """Return the failed jobs, given the latest failed attempts."""
    jobs = Job.objects.using(alias)
    died = jobs.settled(State.DEAD).filter(finished_at__gt=now - DAY)
    dead = _rows(died.order_by("-finished_at"))
    ids = {
        attempt.job
        for attempt in attempts
        if attempt.error_class not in NO_ERRORS and attempt.state not in (State.DONE, State.DEAD)
    }
    others = _rows(jobs.filter(Among(ids)).order_by()) if ids else []
    # Deleted jobs leave gaps among the attempts, so their number doesn't show a full read.
    if attempts and attempts[-1].id - attempts[0].id >= RECENT_ROWS // 2:
        others += _behind_flood(alias, now, others)
    rows = {row.id: row for row in [*dead, *others] if _is_unresolved(row)}
    # A requeued job starts at 1 again, and the later time wins.
    first_failures = {attempt.job: attempt.ended_at for attempt in attempts if attempt.number == 1}
    holders = _holders(alias, [row for row in rows.values() if _failures(row) >= REPEATED])
    by_subject = defaultdict(list)
    for row in rows.values():
        task = conf.current().task_or_handler(row.task, row.queue)
        job = FailedJob(
            first_failed_at=_first_failure(row, first_failures.get(row.id)),
            keeps_failing=bool(row.finished_at) or _failures(row) >= REPEATED,
            holds_up=row.id in holders,
            asked_for_retry=row.error_class == RETRY and not row.finished_at,
            died_at=row.finished_at if row.state == State.DEAD else None,
            id=row.id,
            queue=row.queue,
        )
        by_subject[Subject(task) if task else Subject("", row.queue)].append(job)
    read_from = dead[-1].finished_at if len(dead) == RECENT_ROWS else now - DAY
    return FailedJobs(dict(by_subject), list(_unread_deaths(alias, now, read_from)))


def _rows(jobs: Any) -> list[Any]:
    # Other jobs' metadata may be large, and says nothing about failures.
    jobs = jobs.annotate(successor_metadata=Case(When(_IS_SUCCESSOR, then="metadata_text")))
    return list(jobs.values_list(*_COLUMNS, named=True)[:RECENT_ROWS])


def _behind_flood(alias: str, now: datetime, known: Sequence[Any]) -> list[Any]:
    """Return the retrying jobs of the tasks that aren't already known to have many."""
    jobs = Job.objects.using(alias)
    # Counted, not subtracted, because IDs have gaps. On SQLite, they are times.
    too_old = jobs.order_by("-pk").values_list("pk", flat=True)[BEHIND_FLOOD:].first() or 0
    recent = jobs.filter(pk__gt=too_old, created_at__gt=now - DAY)
    retrying = recent.filter(Q(attempts__gt=0) | _IS_SUCCESSOR, state=State.READY)
    for (task, queue), count in Counter((row.task, row.queue) for row in known).items():
        if count >= WINDOW_JOBS:
            retrying = retrying.exclude(task=task, queue=queue)
    return _rows(retrying.exclude(error_class__in=NO_ERRORS).order_by("-pk"))


def _failures(row: Any) -> int:
    """Return how often a job has failed, including the earlier Celery jobs that it retries."""
    own: int = row.attempts - (row.state == State.LEASED)
    if row.error_class and not own and not row.finished_at:
        # It was requeued, so somebody has dealt with its failures.
        return 0
    return own + metadata.earlier_failures(row.successor_metadata).jobs


def _is_unresolved(row: Any) -> bool:
    if row.state == State.CANCELLED:
        return bool(row.error_class == EXPIRED["error_class"] and _failures(row))
    return bool(row.state == State.DEAD or (row.state != State.DONE and _failures(row)))


def _first_failure(row: Any, first_attempt_ended_at: datetime | None) -> datetime:
    earlier = metadata.earlier_failures(row.successor_metadata)
    time: datetime
    if earlier.jobs:
        time = row.created_at - timedelta(seconds=earlier.seconds)
    elif row.attempts == 1 and row.state == State.DEAD:
        time = row.finished_at
    else:
        # Its first attempt may be older than those that were read.
        time = first_attempt_ended_at or row.started_at or row.created_at
    return time


def _holders(alias: str, rows: Sequence[Any]) -> set[int]:
    """Return the IDs of the periodic jobs, and of those whose unique or order key others need."""
    holders = {row.id for row in rows if slot_of(row.job_id)}
    if gated := [row.id for row in rows if row.gated]:
        tickets = Ticket.objects.using(alias)
        later = tickets.filter(gate=OuterRef("gate"), job__gt=OuterRef("job"))
        keys = tickets.filter(job__in=gated, kind__in=(Ticket.Kind.UNIQUE, Ticket.Kind.ORDERED))
        holders.update(keys.filter(Exists(later)).values_list("job", flat=True))
    return holders


def _unread_deaths(
    alias: str, now: datetime, read_from: datetime
) -> Iterator[tuple[str, datetime]]:
    settings = conf.current()

    def known_from(options: Any) -> datetime:
        if options.keep_dead is None:
            return read_from
        return max(read_from, now - timedelta(seconds=options.keep_dead))

    latest = max(map(known_from, (settings.defaults, *settings.queues.values())))
    if latest <= now - DAY:
        return
    minutes = Minute.objects.using(alias).filter(minute__range=(now - DAY, latest), dead__gt=0)
    for queue, minute in minutes.values_list("queue", "minute"):
        if minute < known_from(settings.options(queue)):
            yield queue, minute
