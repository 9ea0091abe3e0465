"""Which lanes to lease from, in which order, and where in each lane to start.

A lane is the ready jobs of one queue and one priority. Jobs that have ever lost a lease have
isolated lanes of their own. They may have crashed a worker, so each is leased only into a free
slot, and while one is held nothing is prefetched.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from random import SystemRandom

from django.db import connections

from .. import sql
from ..clock import monotonic
from ..consuming.leasing import Controls, controls_query, read_controls
from ..models import BLOCKED_TIME, Job
from ..sql import Lane, formats
from ..values.queue_filter import QueueFilter
from .options import WorkerOptions
from .peers import Peers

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
# A claim that checks the last scan repeats it. After this many seconds a scan is sent by itself
# again, to find out whether it is still cheap.
TIME_AGAIN_AFTER = 10.0

# The names of the paused queues are never used for longer than this many seconds.
PAUSED_MAX_AGE = 0.5
# A due lane that gave no job is skipped for this many seconds, doubled each time up to a limit.
FIRST_SKIP = 0.01
MAX_SKIP = 1.0
# If the lanes were read less than this many seconds ago and nothing was due, a lane that a
# notification names is leased from without reading them again. Longer than the poll interval of an
# idle worker that hears notifications.
NOTHING_DUE_FOR = 0.5
# A worker polls for a delayed job this many seconds after its time, as times are rounded.
MARGIN = 0.002


class Watermarks:
    """Where in each lane a claim starts: after the jobs leased since the lane was last read.

    PostgreSQL and MySQL keep the index entries of leased jobs while an open snapshot can see them,
    and a claim from the start of a lane would read them all. A job that was released or committed
    late lies before the mark. The next scan of the lanes finds it.
    """

    def __init__(self) -> None:
        self._marks: dict[sql.Lane, sql.Mark] = {}

    def __getitem__(self, lane: sql.Lane) -> sql.Mark | None:
        """Return the mark after which a lane is searched; None: from its start."""
        return self._marks.get(lane)

    def seen(self, lanes: Iterable[sql.Lane]) -> None:
        """Set the marks of lanes that were just read to their first jobs.

        If that one is not due yet, the mark is now: a new job is due before it.
        """
        for lane in lanes:
            if lane.begins_at is not None:
                ahead = timedelta(seconds=max(lane.due_in, 0.0))
                self._set(lane, sql.Mark(lane.begins_at - ahead))

    def taken(self, lane: sql.Lane, last: Job) -> None:
        """Move the mark past the last job that was leased.

        Its id is part of the mark: 100,000 jobs that were enqueued together are due together.
        """
        self._set(lane, sql.Mark(last.available_at, last.id))

    def _set(self, lane: sql.Lane, mark: sql.Mark) -> None:
        self._marks.pop(lane, None)
        self._marks[lane] = mark
        if len(self._marks) > MAX_LANES:
            # Evict the least recently used lane.
            del self._marks[next(iter(self._marks))]


class LaneCache:
    """Caches the list of lanes, and decides when to refresh it.

    Reading all lanes is cheap when there are few. When it is slow it is done less often, and in
    between only the lanes seen last are read.
    """

    def __init__(
        self,
        read_all: Callable[[], list[Lane]],
        read_some: Callable[[Sequence[Lane]], list[Lane]],
    ) -> None:
        self._read_all = read_all
        self._read_some = read_some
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
        found = self._read_some(list(self._known))
        self._remember(found)
        return found

    def renew_all(self) -> list[Lane]:
        """Return all lanes that have jobs, read now."""
        self.again_at = None
        began, expired = self._clock(), self._expired
        found = self._read_all()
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


class PausedQueues:
    """The names of the paused queues, at most half a second old.

    All queues count as paused if the database belongs to another ENVIRONMENT, such as a copy of
    production on staging: see `formats`.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self.controls = Controls()
        self.read_at = -math.inf
        # The message to log if the database does not belong to this ENVIRONMENT, else None.
        self.refusal: str | None = None

    def __contains__(self, queue: str) -> bool:
        return self.refusal is not None or queue in self.controls.paused

    @property
    def is_known(self) -> bool:
        """Whether the names have been read yet."""
        return self.read_at > -math.inf

    def renew(self, max_age: float = PAUSED_MAX_AGE) -> None:
        """Read the names again if they are too old."""
        self._read(older_than=max_age)

    def expire(self) -> None:
        """Read the names again before they are next used."""
        self.read_at -= PAUSED_MAX_AGE

    def leave_out(self, lanes: list[Lane]) -> list[Lane]:
        """Return the lanes of queues that are not paused."""
        if not lanes:
            return lanes
        has_blocked = any(lane.begins_at and lane.begins_at >= BLOCKED_TIME for lane in lanes)
        self.renew(0.0 if has_blocked and not self.controls.has_gates else PAUSED_MAX_AGE)
        if any(lane.queue in self for lane in lanes):
            # It may have been resumed, which sends no notification.
            self._read(older_than=0.0)
        return [lane for lane in lanes if lane.queue not in self]

    def _read(self, older_than: float) -> None:
        now = monotonic()
        if now - self.read_at >= older_than:
            if not self.is_known:
                formats.claim(self._alias)
            self.controls = read_controls(self._alias)
            self.refusal = formats.refusal(self._alias, self.controls.owners)
            self.read_at = now


class LaneReader:
    """Reads from the database which lanes have ready jobs, without those of paused queues."""

    def __init__(
        self,
        alias: str,
        served: QueueFilter,
        paused: PausedQueues,
        watermarks: Watermarks,
    ) -> None:
        self._alias = alias
        self._filter = served
        self._paused = paused
        self._watermarks = watermarks
        # What the last scan found, if a claim can rely on that after checking it.
        self.seen: sql.Seen | None = None

    def read_all(self) -> list[Lane]:
        """Return all lanes of the queues to serve that have jobs, due or not."""
        self.seen, found = None, self._scan()
        served = [lane for lane in found if self._filter.serves(lane.queue)]
        usable = self._usable(served)
        # Another thread may have read the controls again since. And only a scan shows when it is an
        # isolated lane's turn.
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
        starts = [(lane, self._watermarks[lane]) for lane in lanes]
        return self._usable(sql.dialect(connection).heads(connection, starts))

    def _scan(self) -> list[Lane]:
        connection = connections[self._alias]
        return sql.dialect(connection).lanes(connection, self._filter.scope)

    def _usable(self, lanes: list[Lane]) -> list[Lane]:
        self._watermarks.seen(lanes)
        return self._paused.leave_out(lanes)


class Lanes:
    """The lanes of a worker's queues that have jobs, as of the last scan.

    Queues are served in strict order of their rank. Those of equal rank take turns, one claim each,
    so that a flood in one never starves another.
    """

    def __init__(self, options: WorkerOptions, cache: LaneCache, peers: Peers) -> None:
        self._options = options
        self._cache = cache
        self._peers = peers
        self._clock = monotonic
        self._lanes: list[Lane] = []
        self._read_at = 0.0
        # Lanes named by notifications since the last call of `due`.
        self._notified: dict[Lane, None] = {}
        # Due lanes that gave no job: the first job there, when the lane is polled again, and after
        # how many seconds that is.
        self._empty: dict[Lane, tuple[object, float, float]] = {}
        # For each rank, the turn of the queue that was served last.
        self._last_turn: dict[int, tuple[int, str]] = {}
        # Whether any queue may have the first turn. Otherwise, a series of short-lived processes
        # would never get to the last ones.
        self.starts_at_random = False
        # Lanes that were leased from since the last scan: another job is now the first there.
        self._served: set[Lane] = set()

    @property
    def options(self) -> WorkerOptions:
        """The options that say which queues are served."""
        return self._options

    def due(self) -> list[Lane]:
        """Return the lanes with jobs that are due now, the one to lease from first."""
        named, self._notified = self._notified, {}
        if named and self._clock() - self._read_at < NOTHING_DUE_FOR and not self._due():
            # Nothing else was due a moment ago: lease at once. The next call reads all lanes.
            return self._in_order(named)
        lanes = self._cache.renew()
        # None if the last scan is still good enough.
        if lanes is not None:
            self._keep(lanes)
        return self._in_order(
            lane for lane in self._due() if lane in named or not self._is_skipped(lane)
        )

    def first(self) -> Lane | None:
        """Return the lane to lease from if the last scan is still true; None to scan again."""
        if not self._cache.is_cheap or self._clock() - self._read_at > TIME_AGAIN_AFTER:
            return None
        due = [lane for lane in self._due() if lane in self._notified or not self._is_skipped(lane)]
        return next(iter(self._in_order(due)), None)

    def due_within(self, seconds: float) -> list[Lane]:
        """Read all lanes; return those with jobs due within `seconds`, skipped ones too."""
        self._keep(self._cache.renew_all())
        return [lane for lane in self._lanes if lane.due_in <= seconds]

    def next_due(self) -> float | None:
        """Return the seconds until the next poll is worthwhile, or None if nothing is to come.

        Other workers wait for the same job, so each polls for it at another moment.
        """
        now = self._clock()
        ahead = [
            self._read_at + lane.due_in + MARGIN + self._peers.delay(number_of(lane))
            for lane in self._lanes
        ]
        if self._cache.again_at is not None:
            ahead.append(self._cache.again_at)
        ahead = [instant for instant in ahead if instant > now]
        ahead += [until for _, until, _ in self._empty.values() if until > now]
        return min(ahead) - now if ahead else None

    def mark_served(self, lane: Lane) -> None:
        """Remember what was leased from: the other queues of its rank come first next time."""
        self.end_turn(lane.queue)
        self._served.add(lane)

    def end_turn(self, queue: str) -> None:
        """Let the queues that take turns with this one come first."""
        self._last_turn[self._options.rank(queue)] = self._turn(queue)

    def notify(self, lanes: Iterable[Lane]) -> None:
        """Add lanes in which a job has just become due. From any thread."""
        for lane in lanes:
            self._notified[lane] = None

    def expire(self) -> None:
        """Read the lanes again at the next call of `due`. From any thread."""
        self._cache.expire()

    def expire_after_wait(self) -> None:
        """Read the lanes again after the worker has waited, unless that is slow."""
        self._cache.expire_if_cheap()

    def mark_empty(self, lane: Lane) -> None:
        """Skip a due lane that gave no job, for a moment or until another job is the first there.

        Its first job is one that this worker cannot run, or that another transaction has locked.
        """
        head, _, seconds = self._empty.get(lane, (None, 0.0, 0.0))
        # A job that this worker has leased itself may soon be the first there again, for a retry.
        first = None if lane in self._served else lane.head
        is_again = head == first and seconds
        seconds = min(2 * seconds, MAX_SKIP) if is_again else FIRST_SKIP
        self._empty[lane] = (first, self._clock() + seconds, seconds)

    def was_empty(self, lane: Lane) -> bool:
        """Return whether a due lane gave no job while the same job was the first there."""
        return lane in self._empty and self._empty[lane][0] == lane.head

    def retry_empty(self) -> None:
        """Stop skipping empty lanes, because this worker can run more jobs than before."""
        self._empty.clear()
        self.expire()

    def _is_skipped(self, lane: Lane) -> bool:
        return self.was_empty(lane) and self._clock() < self._empty[lane][1]

    def _keep(self, lanes: list[Lane]) -> None:
        heads = {lane: lane.head for lane in lanes}
        self._empty = {
            lane: seen for lane, seen in self._empty.items() if heads.get(lane) == seen[0]
        }
        if self.starts_at_random and lanes and not self._last_turn:
            # Not the module's generator, which the project may have seeded.
            for lane in SystemRandom().sample(lanes, len(lanes)):
                self.end_turn(lane.queue)
        self._served.clear()
        self._lanes = lanes
        self._read_at = self._clock()

    def _due(self) -> list[Lane]:
        """Return the lanes that have a due job, as of the last scan."""
        age = self._clock() - self._read_at
        return [lane for lane in self._lanes if lane.due_in <= age]

    def _in_order(self, lanes: Iterable[Lane]) -> list[Lane]:
        return sorted(lanes, key=lambda lane: (self._rank(lane.queue), -lane.priority, lane.due_in))

    def _rank(self, queue: str) -> tuple[int, bool, tuple[int, str]]:
        rank, turn = self._options.rank(queue), self._turn(queue)
        # The queues after the one that was served last come first.
        return rank, turn <= self._last_turn.get(rank, (0, "")), turn

    def _turn(self, queue: str) -> tuple[int, str]:
        """Return a key that sorts queues as they are listed, and those of a pattern by name."""
        return self._options.served.position(queue), queue


def number_of(lane: Lane) -> int:
    """Return a number for the first job of a lane, the same in all workers."""
    return 0 if lane.begins_at is None else int(1000 * lane.begins_at.timestamp())
