"""Reads which lanes have jobs, and keeps that cheap while a long transaction slows the index.

All that is cached here is corrected by the next full scan, so it can delay a job but not lose one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from datetime import timedelta

from django.db import connections

from ... import sql
from ...consuming.leasing import controls_query
from ...db.clock import monotonic
from ...models import Job
from ...sql import Lane
from ...values.queue_filter import QueueFilter
from .paused import PausedQueues

# How many lanes are remembered.
MAX_LANES = 1000

# A scan of the lanes that takes fewer seconds than this is repeated after every wait, so that a new
# job with a higher priority is leased first.
CHEAP = 0.01
# A scan is cached for FRESH times its duration, and at most for MAX_FRESH seconds.
FRESH = 20.0
MAX_FRESH = 1.0
# If the last 3 full scans were slow, wait 50 times their duration before the next one. In between,
# poll only the lanes seen last, unless there are more than 20.
TIMED_SCANS = 3
SLOW_SCAN_FACTOR = 50.0
MAX_SCAN_PAUSE = 2.0
KNOWN = 20


class LaneReader:
    """Reads from the database which lanes have ready jobs, without those of paused queues."""

    def __init__(self, alias: str, served: QueueFilter, paused: PausedQueues) -> None:
        self._alias = alias
        self._filter = served
        self._paused = paused
        self.watermarks = Watermarks()
        # What the last scan found, if a claim can rely on that after checking it.
        self.seen: sql.Seen | None = None

    def read_all(self) -> list[Lane]:
        """Return all lanes of the queues to serve that have jobs, due or not."""
        self.seen, found = None, self._scan()
        served = [lane for lane in found if self._filter.serves(lane.queue)]
        usable = self._usable(served)
        # Another thread may have read the controls again since. And only a scan shows when an
        # isolated lane comes first.
        controls = self._paused.controls
        is_consistent = usable == [lane for lane in served if lane.queue not in controls.paused]
        if is_consistent and not any(lane.isolated and lane.due_in <= 0 for lane in usable):
            due = [lane for lane in found if lane.due_in <= 0]
            query = controls_query(self._alias)
            self.seen = sql.Seen(self._filter.scope, due, query, controls.rows)
        return usable

    def served(self) -> list[Lane]:
        """Like `read_all`, but with the lanes of paused queues. From any thread."""
        return [lane for lane in self._scan() if self._filter.serves(lane.queue)]

    def read_some(self, lanes: Sequence[Lane]) -> list[Lane]:
        """Return those of the given lanes that have jobs."""
        connection = connections[self._alias]
        self.seen = None
        starts = [(lane, self.watermarks[lane]) for lane in lanes]
        return self._usable(sql.dialect(connection).heads(connection, starts))

    def _scan(self) -> list[Lane]:
        connection = connections[self._alias]
        return sql.dialect(connection).lanes(connection, self._filter.scope)

    def _usable(self, lanes: list[Lane]) -> list[Lane]:
        self.watermarks.seen(lanes)
        return self._paused.leave_out(lanes)


class LaneCache:
    """Caches the list of lanes, and decides when to refresh it.

    Reading all lanes is cheap when there are few. When it is slow it is done less often, and in
    between only the lanes seen last are read.
    """

    def __init__(self, reader: LaneReader) -> None:
        self._reader = reader
        self._clock = monotonic
        self._fresh_until = 0.0
        self._took = 0.0
        self._costs: deque[float] = deque(maxlen=TIMED_SCANS)
        # The earliest time for the next full scan, if those are slow.
        self._next_full_scan = 0.0
        self._known: dict[Lane, None] = {}
        # Counts invalidations, so that one that happens during a scan is not lost.
        self._expired = 0
        # When to scan again after a partial scan; None after a full one.
        self.again_at: float | None = None

    def renew(self) -> list[Lane] | None:
        """Return the lanes that have jobs, or None if the cached ones are still valid."""
        now = self._clock()
        if now < self._fresh_until:
            self.again_at = self.again_at or self._fresh_until
            return None
        if now >= self._next_full_scan:
            return self.renew_all()
        self.again_at = self._next_full_scan
        self._fresh_until = min(self._next_full_scan, now + MAX_FRESH)
        found = self._reader.read_some(list(self._known))
        self._remember(found)
        return found

    def renew_all(self) -> list[Lane]:
        """Return all lanes that have jobs, read now."""
        self.again_at = None
        began, expired = self._clock(), self._expired
        found = self._reader.read_all()
        now = self._clock()
        self._took = now - began
        self._remember(found)
        # Use the fastest of the last 3 scans, because a single one may be slow on a busy machine.
        self._costs.append(self._took)
        cost = min(self._costs) if len(self._costs) == TIMED_SCANS else 0.0
        is_slow = cost >= CHEAP and self._known and len(found) <= KNOWN
        self._next_full_scan = (
            now + min(SLOW_SCAN_FACTOR * cost, MAX_SCAN_PAUSE) if is_slow else 0.0
        )
        if expired == self._expired:
            self._fresh_until = now + min(FRESH * self._took, MAX_FRESH)
        return found

    def expire(self) -> None:
        """Read again at the next call of `renew`. From any thread."""
        self._fresh_until = 0.0
        self._expired += 1

    @property
    def is_cheap(self) -> bool:
        """Whether scans are quick. Beside busy jobs, one may wait a few times for the GIL."""
        return min(self._costs, default=0.0) < CHEAP and self._took < 5 * CHEAP

    def expire_if_cheap(self) -> None:
        """Read again at the next call of `renew`, unless that is slow."""
        if self._took < CHEAP or self._clock() < self._next_full_scan:
            self.expire()

    def _remember(self, found: list[Lane]) -> None:
        for lane in found:
            self._known.pop(lane, None)
            self._known[lane] = None
        for lane in list(self._known)[:-KNOWN]:
            del self._known[lane]


class Watermarks:
    """Where in each lane a claim starts: after the jobs leased since the lane was last read.

    PostgreSQL and MySQL keep the index entries of leased jobs while an open snapshot can see them,
    and a claim from the start of a lane would read them all. A job that was released or committed
    late lies before the mark. The next scan of the lanes finds it.
    """

    def __init__(self) -> None:
        self._marks: dict[sql.Lane, sql.Watermark] = {}

    def __getitem__(self, lane: sql.Lane) -> sql.Watermark | None:
        """Return the mark after which a lane is searched; None: from its start."""
        return self._marks.get(lane)

    def seen(self, lanes: Iterable[sql.Lane]) -> None:
        """Set the marks of lanes that were just read to their first jobs.

        If that one is not due yet, the mark is now: a new job is due before it.
        """
        for lane in lanes:
            if lane.begins_at is not None:
                ahead = timedelta(seconds=max(lane.due_in, 0.0))
                self._set(lane, sql.Watermark(lane.begins_at - ahead))

    def taken(self, lane: sql.Lane, last: Job) -> None:
        """Move the mark past the last job that was leased.

        Its id is part of the mark: 100,000 jobs that were enqueued together are due together.
        """
        self._set(lane, sql.Watermark(last.available_at, last.id))

    def clear(self) -> None:
        """Forget all marks."""
        self._marks.clear()

    def _set(self, lane: sql.Lane, mark: sql.Watermark) -> None:
        self._marks.pop(lane, None)
        self._marks[lane] = mark
        if len(self._marks) > MAX_LANES:
            # Evict the least recently used lane.
            del self._marks[next(iter(self._marks))]
