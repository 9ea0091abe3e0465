"""Applies the rule in `failing` to each task and queue that has failed jobs.

The figures of the other tasks aren't read, because a monitor may ask every few seconds.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from ... import conf
from ...models import Attempt, Minute, TaskInterval, TaskTotal
from ..statistics import task_stats
from . import failed_jobs
from .failed_jobs import Subject
from .failing import (
    DAY,
    HOUR,
    MINUTE,
    WINDOW_JOBS,
    FailedJob,
    Interval,
    failing_since,
    history_start,
)
from .failures import RETRY, FailedAttempt
from .findings import JobCounts

# The newest N tracebacks of a task that raises Retry are searched for another error.
TRACEBACKS = 20
# The task polls unless more than this share of them has one.
STRAY = 0.1
_COUNTS = ("done", "failed", "dead")


class Incident(NamedTuple):
    """The failed jobs of a task or queue since it began to fail."""

    subject: Subject
    since: datetime
    jobs: list[FailedJob]
    job_counts: JobCounts
    # The figures of its finding, which count attempts.
    figures: dict[str, Any]
    failed_last_hour: int
    # Whether it only seems to fail, because its jobs poll with Retry.
    is_polling: bool


def find(
    alias: str, now: datetime, attempts: Sequence[FailedAttempt], *, has_workers: bool
) -> list[Incident]:
    """Return the incidents, the worst first."""
    failed = failed_jobs.read(alias, now, attempts)
    unread = {minute for _queue, minute in failed.unread_deaths}
    tasks = {subject.task for subject in failed.by_subject if subject.task}
    tasks.update(_tasks_with_deaths(alias, now, unread))
    queues = {subject.queue for subject in failed.by_subject if subject.queue}
    queues.update(name for name, _ in failed.unread_deaths if conf.current().has_http_workers(name))

    def start_of(subject: Subject) -> datetime:
        return history_start(failed.by_subject.get(subject, []), now)

    histories = _of_tasks(alias, now, {task: start_of(Subject(task)) for task in tasks})
    histories |= _of_queues(alias, {queue: start_of(Subject("", queue)) for queue in queues})
    incidents = []
    for subject, intervals in histories.items():
        jobs = failed.by_subject.get(subject, [])
        jobs = [*jobs, *_counted_deaths(jobs, intervals, unread)]
        if (since := failing_since(jobs, intervals, now, has_workers=has_workers)) is None:
            continue
        is_polling = False
        if _polls(alias, jobs, attempts):
            errors = [job for job in jobs if not job.asked_for_retry]
            if errors_since := failing_since(errors, intervals, now, has_workers=has_workers):
                jobs = errors
                since = errors_since
            else:
                is_polling = True
        incidents.append(_incident(subject, since, jobs, intervals, now, is_polling=is_polling))
    return sorted(incidents, key=lambda incident: (-len(incident.jobs), incident.subject))


def _incident(
    subject: Subject,
    since: datetime,
    jobs: Sequence[FailedJob],
    intervals: Sequence[Interval],
    now: datetime,
    *,
    is_polling: bool,
) -> Incident:
    jobs = [job for job in jobs if job.first_failed_at >= since]
    since = max(since, now - DAY)
    during = [interval for interval in intervals if interval.end > since]
    done = sum(interval.done for interval in during)
    failed = sum(interval.failed for interval in during)
    began = "minute"
    if since <= now - DAY:
        began = "earlier"
    elif since < task_stats.minutes_from(now) and not any(job.id for job in jobs):
        began = "hour"
    return Incident(
        subject,
        since.replace(second=0, microsecond=0),
        jobs,
        JobCounts(len(jobs), len(jobs) + done),
        figures={"failed": failed, "attempts": failed + done, "began": began},
        failed_last_hour=sum(each.failed for each in intervals if each.start > now - HOUR),
        is_polling=is_polling,
    )


def _polls(alias: str, jobs: Sequence[FailedJob], attempts: Sequence[FailedAttempt]) -> bool:
    """Return whether jobs have raised Retry without an error behind it, but for a stray few."""
    if not (asking := {job.id for job in jobs if job.id and job.asked_for_retry}):
        return False
    ids = [each.id for each in attempts if each.job in asking and each.error_class == RETRY]
    newest = ids[-TRACEBACKS:]
    if not newest:
        # Another task's flood has pushed these attempts out of those that were read.
        retries = Attempt.objects.using(alias).filter(error_class=RETRY)
        of_newest_jobs = retries.filter(job__in=sorted(asking)[-TRACEBACKS:]).order_by("-pk")
        newest = list(of_newest_jobs.values_list("pk", flat=True)[:TRACEBACKS])
    # Python prints these words between chained exceptions.
    chained = Attempt.objects.using(alias).filter(traceback__contains="above exception")
    return chained.filter(pk__in=newest).count() <= STRAY * len(newest)


def _tasks_with_deaths(alias: str, now: datetime, minutes: Collection[datetime]) -> list[str]:
    if not minutes:
        return []
    rows = task_stats.intervals(alias, now - DAY, now).filter(dead__gt=0, start__lte=max(minutes))
    totals = TaskTotal.objects.using(alias).filter(pk__in=set(rows.values_list("task", flat=True)))
    return list(totals.values_list("name", flat=True))


def _of_tasks(
    alias: str, now: datetime, starts: Mapping[str, datetime]
) -> dict[Subject, list[Interval]]:
    """Return the intervals of each task since its start, if workers have counted it."""
    if not starts:
        return {}
    others = TaskTotal.id_of(TaskTotal.OTHERS)
    rows = task_stats.intervals(alias, min(starts.values()) - HOUR, now)
    by_id = _by_task_id(rows.filter(task__in=[*map(TaskTotal.id_of, starts), others]))
    _split_last_good_hours(alias, now, by_id)
    histories = {}
    for task, start in starts.items():
        counted = by_id[TaskTotal.id_of(task)] or by_id[others]
        if intervals := [interval for interval in counted if interval.end > start]:
            histories[Subject(task)] = intervals
    return histories


def _by_task_id(rows: Any) -> defaultdict[int, list[Interval]]:
    by_id = defaultdict(list)
    for pk, start, length, *counts in rows.values_list("task", "start", "minutes", *_COUNTS):
        by_id[pk].append(Interval(start, start + length * MINUTE, *counts))
    return by_id


def _split_last_good_hours(alias: str, now: datetime, by_id: dict[int, list[Interval]]) -> None:
    """Replace the hour of each task's last success by its minutes, as long as those are kept.

    The hour doesn't say whether its failures came after that success, as when a batch breaks off.
    """
    kept_from = now - TaskInterval.KEPT_FOR[TaskInterval.MINUTE]
    hours = {}
    for pk, intervals in by_id.items():
        last = max((interval for interval in intervals if interval.done), default=None)
        if last and last.failed and last.end - last.start == HOUR and last.start > kept_from:
            hours[pk] = last
    if not hours:
        return
    rows = TaskInterval.objects.using(alias).filter(
        minutes=TaskInterval.MINUTE,
        start__gte=min(hours.values()).start,
        start__lt=max(hours.values()).end,
        task__in=list(hours),
    )
    for pk, minutes in _by_task_id(rows).items():
        hour = hours[pk]
        by_id[pk].remove(hour)
        by_id[pk] += [minute for minute in minutes if hour.start <= minute.start < hour.end]


def _of_queues(alias: str, starts: Mapping[str, datetime]) -> dict[Subject, list[Interval]]:
    """Return the minutes of each queue since its start, if its workers count successes.

    A program that calls Queue.lease() doesn't.
    """
    if not starts:
        return {}
    by_queue = defaultdict(list)
    minutes = Minute.objects.using(alias).filter(queue__in=starts, minute__gte=min(starts.values()))
    for queue, start, *counts in minutes.values_list("queue", "minute", *_COUNTS):
        if start >= starts[queue]:
            by_queue[queue].append(Interval(start, start + MINUTE, *counts))
    return {
        Subject("", queue): intervals
        for queue, intervals in by_queue.items()
        if conf.current().has_http_workers(queue) or any(each.done for each in intervals)
    }


def _counted_deaths(
    jobs: Sequence[FailedJob], intervals: Sequence[Interval], unread: Collection[datetime]
) -> Iterator[FailedJob]:
    """Yield the deaths in the `unread` minutes that only the counters know."""
    if not unread:
        return
    minutes = [job.died_at.replace(second=0, microsecond=0) for job in jobs if job.died_at]
    known = {MINUTE: Counter(minutes), HOUR: Counter(time.replace(minute=0) for time in minutes)}
    starts = {MINUTE: unread, HOUR: {time.replace(minute=0) for time in unread}}
    for interval in intervals:
        length = interval.end - interval.start
        if interval.start in starts[length]:
            count = interval.dead - known[length][interval.start]
            # More than these wouldn't change the verdict.
            count = min(count, WINDOW_JOBS + interval.done)
            yield from [FailedJob(interval.start, keeps_failing=True)] * count
