"""Decides when a process searches for idle keys, and keeps the result for its next round."""

from __future__ import annotations

import logging
import math

from ...db.clock import monotonic
from ...values.queue_filter import QueueFilter
from . import markers
from .forecast import Forecast, WillClaim
from .idle_keys import IdleKeySearch, Idleness
from .urgency import PAUSED

logger = logging.getLogger("django_nobroker")

# Seconds between two searches. The wait is also at least SEARCH_REST times the last one's duration.
SEARCH_INTERVAL, SEARCH_REST = 0.5, 20


class IdleKeyWatch:
    """Searches for idle keys at intervals, on behalf of the workers of one process."""

    def __init__(self, alias: str, size: int) -> None:
        self._alias = alias
        self._size = size
        # The workers that have polled since the last search, by what they serve, and those of them
        # that have found no job.
        self._workers: dict[QueueFilter, WillClaim] = {}
        self._free: set[QueueFilter] = set()
        # The search result for the next round, and the last result that a round has applied.
        self.found = self._applied = Idleness()
        # When the next search is due in a poll that can't claim a job, and in one that can. They
        # are separate so that the searches during a long job don't delay the one before a claim.
        self._while_busy_at = self._before_claim_at = -math.inf
        self._had_room = False
        self._warned_of: set[str] = set()

    def note_worker(self, served: QueueFilter, will_claim: WillClaim) -> None:
        """Remember that this process has a worker for these queues."""
        self._workers[served] = will_claim

    def note_free(self, served: QueueFilter) -> None:
        """Remember that a worker for these queues has found fewer jobs than it could run."""
        self._free.add(served)

    def note_applied(self, idleness: Idleness) -> None:
        """Record that a round has acted on what a search has found."""
        if idleness:
            self.found, self._applied = Idleness(), idleness

    def clear(self) -> None:
        """Skip a search, because nobody waits for a key."""
        self.found = Idleness()
        self._free.clear()

    def step(self, *, has_room: bool) -> None:
        """Search, unless the last search is too recent. `has_room`: a claim follows at once."""
        # The pending result assumed that a claim would follow, and the worker is busy by now.
        is_outdated = self.found and self._had_room and not has_room
        if is_outdated:
            self._before_claim_at = -math.inf
        due_at = self._before_claim_at if has_room else self._while_busy_at
        if is_outdated or monotonic() >= due_at:
            self.search(has_room=has_room)

    def search(self, *, has_room: bool) -> bool:
        """Search for keys whose holders go unclaimed; return whether a round should act."""
        began, workers, free = monotonic(), self._workers.copy(), self._free.copy()
        self._workers.clear()
        self._free.clear()
        tiers = markers.read(self._alias).tiers
        paused = {queue for queue, tier in tiers.items() if tier == PAUSED}
        forecast = Forecast(self._alias, workers, free, paused, has_room=has_room)
        search = IdleKeySearch(self._alias, tiers, forecast)
        self.found, self._had_room = search.run(self._size), has_room
        rest = max(SEARCH_INTERVAL, SEARCH_REST * (monotonic() - began))
        self._while_busy_at = monotonic() + rest
        if has_room:
            self._before_claim_at = self._while_busy_at
        for queue in sorted(search.unserved - self._warned_of):
            self._warned_of.add(queue)
            warn_of_unserved(queue)
        # If a round has already applied the same result, another would change nothing either.
        return bool(self.found) and self.found != self._applied


def warn_of_unserved(queue: str) -> None:
    """Log that a queue has no worker. The health check misses that once its jobs are blocked."""
    logger.warning(
        "No worker serves queue %s, so its jobs give their slots to other queues. Start a "
        "worker for it.",
        queue,
        extra={"queue": queue},
    )
