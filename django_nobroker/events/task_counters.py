"""Counts the attempts of each task, and adds the counts to the database.

SQL can't add histograms, so rows are read, summed here and written back. The lock on a task's
`TaskTotal` row protects its intervals meanwhile. The number of statements doesn't depend on the
number of tasks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime

from django.db import Error, connections, transaction

from .. import conf, sql
from ..db.clock import Ahead
from ..models import TaskInterval, TaskTotal
from ..transitions import moves
from ..values.task_counts import COLUMNS, SUMS, TaskCounts
from .base import Event

# The counts for each task and minute.
TaskMinutes = defaultdict[tuple[str, datetime], TaskCounts]
# The counts for each row of TaskInterval, by its length, start and task.
_Intervals = dict[tuple[int, datetime, int], TaskCounts]
# One statement writes or deletes up to N rows.
CHUNK = 1000


def tally(
    minutes: TaskMinutes, events: Iterable[Event], move: sql.Transition | None, minute: datetime
) -> None:
    """Count runs that ended alike, under the names that the lists of jobs show."""
    settings, is_success = conf.current(), move is moves.ACK
    by_task = defaultdict(list)
    for event in events:
        job = event.job
        if not (is_success and job.only_published):
            by_task[job.task, job.queue].append(event.seconds)
    for (task, queue), times in by_task.items():
        if not (name := settings.task_or_handler(task, queue)):
            continue
        if is_success:
            minutes[name, minute].add_success(*times)
        elif move is moves.RETRY or move is moves.BURY:
            for seconds in times:
                minutes[name, minute].add_failure(seconds, is_dead=move is moves.BURY)
        elif any(times):
            # A run that was suspended or interrupted is no attempt, but it has taken time.
            minutes[name, minute].run_seconds += sum(times)


def try_to_add(alias: str, minutes: TaskMinutes) -> Error | None:
    """Add all counts or none, in a transaction that has already written.

    Return the error if the database refuses them. Raise it if the transaction must be repeated.
    """
    connection = connections[alias]
    try:
        if minutes:
            with transaction.atomic(using=alias):
                _add(alias, minutes)
    except Error as error:
        if connection.needs_rollback or sql.dialect(connection).is_newer_row(error):
            raise
        return error
    return None


def _add(alias: str, minutes: TaskMinutes) -> None:
    names, starts = zip(*minutes, strict=True)
    totals = _lock_totals(alias, set(names), min(starts))
    intervals: _Intervals = defaultdict(TaskCounts)
    for (name, minute), counts in minutes.items():
        total = totals.get(name) or totals[TaskTotal.OTHERS]
        for column in SUMS:
            setattr(total, column, getattr(total, column) + getattr(counts, column))
        intervals[TaskInterval.MINUTE, minute, total.pk].add(counts)
        intervals[TaskInterval.HOUR, minute.replace(minute=0), total.pk].add(counts)
    sql.upsert(TaskTotal.objects.using(alias), list(totals.values()), key=["id"], update=SUMS)
    _add_intervals(alias, intervals)


def _lock_totals(alias: str, names: set[str], since: datetime) -> dict[str, TaskTotal]:
    """Lock and return the rows of these tasks, creating them while there is room, or of OTHERS."""
    rows = TaskTotal.objects.using(alias)

    def lock(names: Iterable[str]) -> dict[str, TaskTotal]:
        by_id = {TaskTotal.id_of(name): name for name in names}
        locked = rows.filter(pk__in=by_id).order_by("pk").select_for_update()
        return {by_id[row.pk]: row for row in locked}

    found = lock(names)
    if new := sorted(names - found.keys()):
        room = max(0, TaskTotal.MOST - rows.count())
        if len(new) > room:
            new[room:] = [TaskTotal.OTHERS]
        created = [TaskTotal(id=TaskTotal.id_of(name), name=name, since=since) for name in new]
        rows.bulk_create(created, ignore_conflicts=True)
        found |= lock(new)
    return found


def _add_intervals(alias: str, intervals: _Intervals) -> None:
    lengths, starts, tasks = map(set, zip(*intervals, strict=True))
    rows = TaskInterval.objects.using(alias)
    # A locking read sees the newest values, also under MySQL's REPEATABLE READ.
    stored = rows.filter(minutes__in=lengths, start__in=starts, task__in=tasks).select_for_update()
    ids = {}
    for pk, length, start, task, *row in stored.values_list(
        "pk", "minutes", "start", "task", *COLUMNS
    ):
        if counts := intervals.get((length, start, task)):
            ids[length, start, task] = pk
            counts.add(TaskCounts.from_row(*row))
    summed = [
        TaskInterval(
            id=ids.get((length, start, task)),
            minutes=length,
            start=start,
            task=task,
            **counts.as_row(),
        )
        for (length, start, task), counts in intervals.items()
    ]
    sql.upsert(rows, summed, key=["id"], update=COLUMNS, batch_size=CHUNK)
    for length in sorted({length for length, _, _ in intervals.keys() - ids.keys()}):
        _delete_old_intervals(alias, length)


def _delete_old_intervals(alias: str, length: int) -> None:
    """Make room when rows are added, so that an idle worker never touches the table."""
    cutoff = Ahead(-TaskInterval.KEPT_FOR[length].total_seconds())
    old = TaskInterval.objects.using(alias).filter(minutes=length, start__lt=cutoff)
    if ids := list(old.order_by("start").values_list("pk", flat=True)[:CHUNK]):
        sql.dialect(connections[alias]).delete_rows(connections[alias], TaskInterval, ids)
