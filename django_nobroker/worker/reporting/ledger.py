"""Counts what a worker has done: in total, and for the charts in each minute."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Any, NamedTuple

from django.db import Error, IntegrityError, connections, transaction
from django.db.models import F

from ... import sql
from ...clock import Ahead
from ...fields import seconds_between
from ...models import Job, Minute, Total, WorkerProcess
from ...transitions import moves, settle
from ..held import Held

# After these moves a job was not tried: it counts neither as done nor as failed.
UNTRIED = (moves.RELEASE, moves.POSTPONE)
TRIED = (moves.ACK, moves.RETRY, moves.BURY)
# Seconds for which the minutes of a queue are kept.
KEEP_MINUTES = 7 * 86400
MINUTE = timedelta(minutes=1)
NONE_YET: tuple[str, datetime, dict[str, float]] = ("", datetime.min.replace(tzinfo=UTC), {})
# By queue and minute, what was counted in it.
Counts = dict[tuple[str, datetime], dict[str, float]]
# A job, what became of it, and the seconds that it ran.
Settled = tuple[Held, settle.Verdict, float]


class WorkerStats(NamedTuple):
    """What one run of a worker did.

    `failed` counts attempts, `dead` the jobs that ended in the dead-letter queue, `lost_leases`
    the jobs whose outcome changed nothing, since the worker no longer held them.
    """

    leased: int
    succeeded: int
    failed: int
    dead: int
    lost_leases: int


class Ledger:
    """Counts jobs: in total, and by the minute until that is written to the database."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._totals = dict.fromkeys(WorkerStats._fields, 0)
        self._released = 0
        self._minutes: Counts = {}
        # The queue, the minute and its counts for the last job: they often serve the next one too.
        self._last = NONE_YET
        # What is being written, and its number.
        self._batch: Counts = {}
        self._batch_number = 0

    def leased(self, count: int) -> None:
        """Count leased jobs."""
        with self._lock:
            self._totals["leased"] += count

    def count(self, settled: Iterable[Settled]) -> None:
        """Count jobs that were settled together."""
        with self._lock:
            for queue, group in groupby(settled, key=queue_of):
                self._count(queue, list(group))

    def count_lost(self) -> None:
        """Count a job that was no longer held when it was to be settled."""
        with self._lock:
            self._totals["lost_leases"] += 1

    def count_reaped(self, reaped: Iterable[settle.Verdict]) -> None:
        """Count attempts that ended with their lease, for the charts: their worker is dead.

        They are not in this worker's own totals, and nobody knows how long they ran.
        """
        now = datetime.now(UTC)
        with self._lock:
            for verdict in reaped:
                counts = self._minute(verdict.job.queue, now, 0.0)
                counts["failed"] += 1
                counts["dead"] += verdict.move is moves.BURY
                counts["wait_seconds"] += waited(verdict.job)

    def _count(self, queue: str, group: Sequence[Settled]) -> None:
        """Count jobs of one queue that ended within a moment: all in the minute of the first."""
        ends = Counter(outcome.move for _, outcome, _ in group)
        self._released += sum(ends[move] for move in UNTRIED)
        done, dead = ends[moves.ACK], ends[moves.BURY]
        failed = ends[moves.RETRY] + dead
        if not done + failed:
            return
        for name, number in {"succeeded": done, "failed": failed, "dead": dead}.items():
            self._totals[name] += number
        # The mean times are those of jobs that were done or failed, and of no others.
        tried = [one for one in group if one[1].move in TRIED] if len(ends) > 1 else group
        held, _, seconds = tried[0]
        counts = self._minute(queue, held.job.leased_at, seconds)
        for name, number in {"done": done, "failed": failed, "dead": dead}.items():
            counts[name] += number
        counts["wait_seconds"] += sum(waited(held.job) for held, _, _ in tried)
        counts["run_seconds"] += sum(seconds for _, _, seconds in tried)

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
        """Add the counts to the minutes and totals in the database; return whether that is done.

        If not, another worker is adding its own: call it again, as after an error. Counts are added
        once, also after a commit without an answer: their number is in the worker's row.
        """
        # First what an earlier call could not write, under its own number.
        if not self._write_batch(alias, identity):
            return False
        with self._lock:
            self._batch, self._minutes, self._last = self._minutes, {}, NONE_YET
        self._batch_number += 1
        return self._write_batch(alias, identity)

    def _write_batch(self, alias: str, identity: str) -> bool:
        """Write the batch, if there is one; return whether that is done."""
        if not self._batch:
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
        self._batch = {}
        return True

    def _add_batch(self, alias: str, identity: str) -> None:
        """Add the counts that are being written, unless the worker's row has their number."""
        worker = WorkerProcess.objects.using(alias).filter(pk=identity)
        is_new = worker.exclude(charted=self._batch_number).update(charted=self._batch_number)
        # Another worker may have removed the row of one that stood still.
        if is_new or not worker.exists():
            add_all(alias, self._batch)

    def _minute(self, queue: str, leased_at: datetime | None, seconds: float) -> dict[str, float]:
        """Return the counts of the minute in which a job ended, by the clock of its database."""
        ended = (leased_at or datetime.now(UTC)) + timedelta(seconds=seconds)
        last_queue, last_minute, counts = self._last
        if queue == last_queue and last_minute <= ended < last_minute + MINUTE:
            return counts
        minute = ended.replace(second=0, microsecond=0)
        counts = self._minutes.setdefault((queue, minute), defaultdict(float))
        self._last = (queue, minute, counts)
        return counts


def queue_of(settled: Settled) -> str:
    """Return the queue of a settled job."""
    return str(settled[0].job.queue)


def waited(job: Job) -> float:
    """Return the seconds from when a job was due until it was leased."""
    return max(0.0, seconds_between(job, "available_at", "leased_at"))


def forget_minutes(alias: str) -> None:
    """Delete the minutes that are older than a week."""
    old = Minute.objects.using(alias).filter(minute__lt=Ahead(-KEEP_MINUTES))
    # Read first: a DELETE takes the write lock of SQLite even if there is nothing to delete.
    if old.exists():
        old.delete()


def add_all(alias: str, counts: Counts) -> None:
    """Add counts to the rows of their minutes and queues, in an order that excludes deadlocks."""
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
    """Add counts to the row with this key, which may be the first."""
    changes = {name: F(name) + amount for name, amount in counts.items()}
    if rows.filter(**key).update(**changes):
        return
    try:
        with transaction.atomic(using=rows.db):
            rows.create(**key, **counts)
    except IntegrityError:
        # Another worker was first.
        if not rows.filter(**key).update(**changes):
            # Its row is newer than the snapshot of this transaction.
            raise
