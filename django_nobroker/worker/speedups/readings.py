"""Caches the list of lanes, and decides when to refresh it.

A reading of all lanes is cheap where there are few. Where it is slow, it is done less often, and in
between only the lanes seen last are read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from ...clock import monotonic
from ...sql import Lane

# Seconds within which a reading is cheap. It is then repeated after every wait of the worker, so
# that a job of a higher rank that came meanwhile is leased first.
CHEAP = 0.01
# A reading is good enough for this many times the seconds that it took, up to a limit.
FRESH = 20.0
MAX_FRESH = 1.0
# If the last 3 full readings were slow, the next one comes after 50 times the seconds that they
# took. In between only the lanes seen last are read, unless these are more than 20.
READINGS = 3
SLOW_SCAN_FACTOR = 50.0
MAX_SCAN_PAUSE = 2.0
KNOWN = 20


class Readings:
    """Reads the lanes, all or some, as seldom as the order of jobs allows."""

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
        self._costs: deque[float] = deque(maxlen=READINGS)
        # Until when all lanes are not read again: that is slow.
        self._next_full_scan = 0.0
        self._known: dict[Lane, None] = {}
        # How often the reading was declared out of date, also while one was under way.
        self._expired = 0
        # When to ask again if the last answer may lack a lane; None: it was a full reading.
        self.again_at: float | None = None

    def renew(self) -> list[Lane] | None:
        """Return the lanes that have jobs, or None if the last answer is good enough."""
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
        # A slow one may be due to a busy machine: the quickest of the last 3 counts.
        self._costs.append(self._took)
        cost = min(self._costs) if len(self._costs) == READINGS else 0.0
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


class ReadEveryTime(Readings):
    """Disabled: all lanes are read at every call."""

    def renew(self) -> list[Lane]:
        return self._read_all()

    renew_all = renew
