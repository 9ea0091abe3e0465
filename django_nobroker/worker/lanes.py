"""Which lanes to lease from, and in which order.

A lane is the ready jobs of one queue and one priority. Jobs that have ever lost a lease have
lanes of their own, called solo. They may have crashed a worker, so each is leased only into a free
slot, and while one is held nothing is prefetched.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from django.db import connections

from .. import sql
from ..clock import monotonic
from ..leasing import paused_and_owners
from ..models import PARKED
from ..models.tickets import HAS_GATES
from ..sql import Lane, formats
from .options import WorkerOptions
from .speedups.peers import Peers
from .speedups.readings import Readings
from .speedups.watermarks import Watermarks

# The names of the paused queues are never used for longer than this many seconds.
PAUSED_MAX_AGE = 0.5
# A due lane that gave no job is skipped for this many seconds, doubled each time up to a limit.
FIRST_SKIP = 0.01
MAX_SKIP = 1.0
# If the lanes were read less than this many seconds ago and nothing was due, a lane that a notice
# names is leased from without reading them again. Longer than the poll interval of an idle worker
# that hears notices.
NOTHING_DUE_FOR = 0.5
# A worker polls for a delayed job this many seconds after its time, as times are rounded.
MARGIN = 0.002


class PausedQueues:
    """The names of the paused queues, at most half a second old.

    All queues count as paused if the database belongs to another ENVIRONMENT, such as a copy of
    production on staging: see `formats`.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._names: frozenset[str] = frozenset()
        self._read_at = -math.inf
        # The message to log if the database does not belong to this ENVIRONMENT, else None.
        self.refusal: str | None = None
        # Whether any job has gates, which the same query tells.
        self.has_gates = False

    def __contains__(self, queue: str) -> bool:
        return self.refusal is not None or queue in self._names

    @property
    def is_known(self) -> bool:
        """Whether they were read at all."""
        return self._read_at > -math.inf

    def renew(self, max_age: float = PAUSED_MAX_AGE) -> None:
        """Read the names again if they are too old."""
        self._read(older_than=max_age)

    def leave_out(self, lanes: list[Lane]) -> list[Lane]:
        """Return the lanes of queues that are not paused."""
        if not lanes:
            return lanes
        has_blocked = any(lane.begins_at and lane.begins_at >= PARKED for lane in lanes)
        self.renew(0.0 if has_blocked and not self.has_gates else PAUSED_MAX_AGE)
        if any(lane.queue in self for lane in lanes):
            # It may have been resumed, which sends no notification.
            self._read(older_than=0.0)
        return [lane for lane in lanes if lane.queue not in self]

    def _read(self, older_than: float) -> None:
        now = monotonic()
        if now - self._read_at >= older_than:
            if not self.is_known:
                formats.claim(self._alias)
            self._names = frozenset(paused_and_owners(self._alias).texts())
            self.refusal = formats.refusal(self._alias, formats.names_in(self._names))
            self.has_gates = HAS_GATES in self._names
            self._read_at = now


class LaneReader:
    """Reads from the database which lanes have ready jobs, without those of paused queues."""

    def __init__(
        self,
        alias: str,
        queues: Sequence[str] | None,
        paused: PausedQueues,
        watermarks: Watermarks,
    ) -> None:
        self._alias = alias
        self._queues = queues
        self._paused = paused
        self._watermarks = watermarks

    def read_all(self) -> list[Lane]:
        """Return all lanes of the queues to serve that have jobs, due or not."""
        connection = connections[self._alias]
        return self._usable(sql.dialect(connection).lanes(connection, self._queues))

    def read_some(self, lanes: Sequence[Lane]) -> list[Lane]:
        """Return those of the given lanes that have jobs."""
        connection = connections[self._alias]
        starts = [(lane, self._watermarks[lane]) for lane in lanes]
        return self._usable(sql.dialect(connection).heads(connection, starts))

    def _usable(self, lanes: list[Lane]) -> list[Lane]:
        self._watermarks.seen(lanes)
        return self._paused.leave_out(lanes)


class Lanes:
    """The lanes of a worker's queues that have jobs, as of the last reading.

    Queues that are named are served in strict order. If all queues are served they take turns, one
    claim each, so that a flood in one never starves another.
    """

    def __init__(self, options: WorkerOptions, readings: Readings, peers: Peers) -> None:
        self._options = options
        self._readings = readings
        self._peers = peers
        self._clock = monotonic
        self._lanes: list[Lane] = []
        self._read_at = 0.0
        # Lanes named by notices since the last call of `due`.
        self._notified: dict[Lane, None] = {}
        # Due lanes that gave no job: the first job there, when the lane is polled again, and after
        # how many seconds that is.
        self._empty: dict[Lane, tuple[object, float, float]] = {}
        self._last_queue = ""
        # Lanes that were leased from since the last reading: another job is now the first there.
        self._served: set[Lane] = set()

    def due(self) -> list[Lane]:
        """Return the lanes with jobs that are due now, the one to lease from first."""
        named, self._notified = self._notified, {}
        if named and self._clock() - self._read_at < NOTHING_DUE_FOR and not self._due():
            # Nothing else was due a moment ago: lease at once. The next call reads all lanes.
            return self._in_order(named)
        lanes = self._readings.renew()
        # None if the last reading is still good enough.
        if lanes is not None:
            self._keep(lanes)
        return self._in_order(
            lane for lane in self._due() if lane in named or not self._is_skipped(lane)
        )

    def due_within(self, seconds: float) -> list[Lane]:
        """Read all lanes; return those with jobs due within `seconds`, skipped ones too."""
        self._keep(self._readings.renew_all())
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
        if self._readings.again_at is not None:
            ahead.append(self._readings.again_at)
        ahead = [instant for instant in ahead if instant > now]
        ahead += [until for _, until, _ in self._empty.values() if until > now]
        return min(ahead) - now if ahead else None

    def mark_served(self, lane: Lane) -> None:
        """Remember what was leased from: the other queues come before this one next time."""
        self._last_queue = lane.queue
        self._served.add(lane)

    def notify(self, lanes: Iterable[Lane]) -> None:
        """Add lanes in which a job has just become due. From any thread."""
        for lane in lanes:
            self._notified[lane] = None

    def expire(self) -> None:
        """Read the lanes again at the next call of `due`. From any thread."""
        self._readings.expire()

    def expire_after_wait(self) -> None:
        """Read the lanes again after the worker has waited, unless that is slow."""
        self._readings.expire_if_cheap()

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
        """Skip no lane: this worker can run more jobs than before."""
        self._empty.clear()
        self.expire()

    def _is_skipped(self, lane: Lane) -> bool:
        return self.was_empty(lane) and self._clock() < self._empty[lane][1]

    def _keep(self, lanes: list[Lane]) -> None:
        heads = {lane: lane.head for lane in lanes}
        self._empty = {
            lane: seen for lane, seen in self._empty.items() if heads.get(lane) == seen[0]
        }
        self._served.clear()
        self._lanes = [lane for lane in lanes if lane.queue not in self._options.exclude]
        self._read_at = self._clock()

    def _due(self) -> list[Lane]:
        """Return the lanes that have a due job, as of the last reading."""
        age = self._clock() - self._read_at
        return [lane for lane in self._lanes if lane.due_in <= age]

    def _in_order(self, lanes: Iterable[Lane]) -> list[Lane]:
        return sorted(lanes, key=lambda lane: (self._rank(lane.queue), -lane.priority, lane.due_in))

    def _rank(self, queue: str) -> tuple[int, str]:
        if self._options.queues is not None:
            return self._options.queues.index(queue), ""
        # In turn, by name: the queues after the one that was served last come first.
        return (0 if queue > self._last_queue else 1), queue


def number_of(lane: Lane) -> int:
    """Return a number for the first job of a lane, the same in all workers."""
    return 0 if lane.begins_at is None else int(1000 * lane.begins_at.timestamp())
