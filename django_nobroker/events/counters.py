"""Counts outcomes: for one run of a worker, and by the minute for the charts and metrics."""

from __future__ import annotations

import logging
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple, cast

from django.db import Error, IntegrityError, connections, transaction
from django.db.models import F

from .. import sql
from ..db.clock import Ahead
from ..db.fields import seconds_between
from ..models import Job, Minute, Total, WorkerProcess
from ..output.repeats import RepeatLog
from ..sql import refusals
from ..sql.optional_tables import short_lock_waits
from ..transitions import moves
from ..values.task_counts import TaskCounts
from . import task_counters
from .base import Event

# After these moves a job was not tried: it counts neither as done nor as failed.
UNTRIED = (moves.RELEASE, moves.POSTPONE)
# The columns of Minute, and the fields of WorkerStats, that a move adds to.
COLUMNS: dict[sql.Transition | None, tuple[str, ...]] = {
    moves.ACK: ("done",),
    moves.RETRY: ("failed",),
    moves.BURY: ("failed", "dead"),
}
TOTALS = {**COLUMNS, moves.ACK: ("succeeded",), None: ("lost_leases",)}
KIND = attrgetter("move", "is_expiry", "job.queue", "job.is_retried_by_successor")
JOB, SECONDS = attrgetter("job"), attrgetter("seconds")
# Seconds for which the minutes of a queue are kept.
KEEP_MINUTES = 7 * 86400
# While the tasks' tables refuse writes, keep the counts of up to N pairs of a task and a minute.
MOST_REFUSED = 5000
# The counts for each queue and minute.
Counts = dict[tuple[str, datetime], dict[str, float]]


@dataclass
class _Batch:
    """Counts by the minute that are written in one transaction."""

    queues: Counts = field(default_factory=dict)
    tasks: task_counters.TaskMinutes = field(default_factory=lambda: defaultdict(TaskCounts))
    # Why the latest transaction that added the queues' counts left out those of the tasks.
    refusal: Error | None = None

    def add_to(self, alias: str) -> None:
        """Add the counts to a database, in the caller's transaction."""
        add_all(alias, self.queues)
        self.refusal = task_counters.try_to_add(alias, self.tasks)


class WorkerStats(NamedTuple):
    """Statistics for one worker run.

    `failed` counts attempts, `dead` the jobs that ended in the dead-letter queue, `lost_leases`
    the jobs whose outcome changed nothing, since the worker no longer held them.
    """

    leased: int
    succeeded: int
    failed: int
    dead: int
    lost_leases: int


class Counters:
    """Counts jobs: in total, and by the minute until that is written to the database."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._totals = dict.fromkeys(WorkerStats._fields, 0)
        self._released = 0
        self._pending = _Batch()
        # The counts that are being written, and the sequence number of that batch.
        self._batch = _Batch()
        self._batch_number = 0
        self._refusals = RepeatLog()

    def leased(self, count: int) -> None:
        """Count leased jobs."""
        with self._lock:
            self._totals["leased"] += count

    def count(self, events: Iterable[Event]) -> None:
        """Count jobs that were settled together."""
        with self._lock:
            for (move, is_expiry, *_), run in groupby(events, KIND):
                group = list(run)
                self._released += len(group) * (move in UNTRIED)
                # An expired lease was another worker's attempt.
                for name in () if is_expiry else TOTALS.get(move, ()):
                    self._totals[name] += len(group)
                _tally(self._pending, group)

    @property
    def taken(self) -> int:
        """How many jobs were leased, without those released untried."""
        with self._lock:
            return self._totals["leased"] - self._released

    @property
    def stats(self) -> WorkerStats:
        """The totals so far."""
        with self._lock:
            return WorkerStats(**self._totals)

    def write(self, alias: str, identity: str) -> bool:
        """Add the counts to the minutes and totals in the database; return whether that succeeded.

        It fails while another worker is adding its own. Call it again then, as after an error. The
        batch number in the worker's row prevents double counting after an unanswered commit.
        """
        # First retry the write that failed earlier, using its original number.
        if not self._write_batch(alias, identity):
            return False
        with self._lock:
            self._batch, self._pending = self._pending, _Batch()
        self._batch_number += 1
        return self._write_batch(alias, identity)

    def _write_batch(self, alias: str, identity: str) -> bool:
        """Write the batch, if there is one; return whether that is done."""
        if not (self._batch.queues or self._batch.tasks):
            return True
        dialect = sql.dialect(connections[alias])
        try:
            with transaction.atomic(using=alias):
                # All workers update these rows, and the one that has locked them may hang.
                dialect.limit_lock_wait(connections[alias])
                self._add_batch(alias, identity)
        except Error as error:
            if isinstance(error, IntegrityError) or dialect.is_conflict(error):
                return False
            raise
        written, self._batch = self._batch, _Batch()
        if written.refusal is not None:
            self._postpone(written.tasks, refusals.reason(written.refusal))
        return True

    def _postpone(self, minutes: task_counters.TaskMinutes, reason: str) -> None:
        """Move the newest of the tasks' counts into the next batch."""
        with self._lock:
            for key in sorted(minutes, key=itemgetter(1))[-MOST_REFUSED:]:
                self._pending.tasks[key].add(minutes[key])
        message = (
            "Saving the tasks' figures failed: %s. Jobs aren't affected. Check that the tables "
            "nobroker_task_total and nobroker_task_interval can be written."
        )
        self._refusals.log(reason, logging.WARNING, message, reason)

    def _add_batch(self, alias: str, identity: str) -> None:
        """Add the current batch, unless the worker's row shows that it was already added."""
        worker = WorkerProcess.objects.using(alias).filter(pk=identity)
        is_new = worker.exclude(charted=self._batch_number).update(charted=self._batch_number)
        # Another worker may have deleted the row while this one was stalled.
        if is_new or not worker.exists():
            self._batch.add_to(alias)


def count_now(events: Sequence[Event]) -> None:
    """Add events of one database to its counters at once. On an error, the counts are dropped."""
    batch = _Batch()
    for event in events:
        _tally(batch, [event])
    if batch.queues:
        alias = events[0].job._state.db or ""
        with suppress(Error), transaction.atomic(using=alias):
            batch.add_to(alias)


def _tally(batch: _Batch, group: Sequence[Event]) -> None:
    """Add events of one kind to the minute in which the first ended."""
    first = group[0]
    move = first.move
    if move is moves.ACK and first.job.is_retried_by_successor:
        move = moves.RETRY
    if move not in COLUMNS and not any(map(SECONDS, group)):
        return
    # By the database's clock, if the duration is known.
    began = cast(datetime, first.job.leased_at) if first.seconds else datetime.now(UTC)
    minute = (began + timedelta(seconds=first.seconds)).replace(second=0, microsecond=0)
    task_counters.tally(batch.tasks, group, move, minute)
    if move not in COLUMNS:
        return
    counts = batch.queues.setdefault((first.job.queue, minute), defaultdict(float))
    for name in COLUMNS[move]:
        counts[name] += len(group)
    counts["wait_seconds"] += sum(map(waited, map(JOB, group)))
    counts["run_seconds"] += sum(map(SECONDS, group))


def waited(job: Job) -> float:
    """Return the seconds from when a job was due until it was leased, blocked or not."""
    if job.slot_tickets and (due := job.slot_tickets[0].blocked_since(job.available_at)):
        return max(0.0, (cast(datetime, job.leased_at) - due).total_seconds())
    return max(0.0, seconds_between(job, "available_at", "leased_at"))


def forget_minutes(alias: str) -> None:
    """Delete the minutes that are older than a week."""
    old = Minute.objects.using(alias).filter(minute__lt=Ahead(-KEEP_MINUTES))
    # Read first: a DELETE takes the write lock of SQLite even if there is nothing to delete.
    with short_lock_waits(alias):
        if old.exists():
            old.delete()


def add_all(alias: str, counts: Counts) -> None:
    """Add counts to the minutes and totals, in sorted order to avoid deadlocks."""
    totals: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for queue, minute in sorted(counts):
        add_to_minute(alias, queue, minute, counts[queue, minute])
        for name, amount in counts[queue, minute].items():
            totals[queue][name] += amount
    for queue, total in totals.items():
        add(Total.objects.using(alias), {"queue": queue}, total)


def add_to_minute(alias: str, queue: str, minute: datetime, counts: Mapping[str, float]) -> None:
    """Add counts to the row of a queue's minute."""
    add(Minute.objects.using(alias), {"queue": queue, "minute": minute}, counts)


def add(rows: Any, key: dict[str, Any], counts: Mapping[str, float]) -> None:
    """Add counts to the row with this key, creating it if necessary."""
    changes = {name: F(name) + amount for name, amount in counts.items()}
    if rows.filter(**key).update(**changes):
        return
    try:
        with transaction.atomic(using=rows.db):
            rows.create(**key, **counts)
    except IntegrityError:
        # Another worker created the row first.
        if not rows.filter(**key).update(**changes):
            # That row is newer than this transaction's snapshot.
            raise
