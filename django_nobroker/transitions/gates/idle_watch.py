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

# Seconds between two searches for idle keys, and at least this many times the last one's duration.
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
        # What the next round has to act on, and what the last one did.
        self.found = self._applied = Idleness()
        # When to search next in a poll without and with room for a job. The searches during a long
        # job must not put off the one before the next claim.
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
        # If the last result has missed the claim that it was meant for, its key would be idle.
        is_outdated = self.found and self._had_room and not has_room
        if is_outdated:
            self._before_claim_at = -math.inf
        due_at = self._before_claim_at if has_room else self._while_busy_at
        if is_outdated or monotonic() >= due_at:
            self.search(has_room=has_room)

    def search(self, *, has_room: bool) -> bool:
        """Search for keys whose holders go unclaimed; return whether there is news."""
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
        # If the last round has changed nothing, no waiter can use the keys.
        return bool(self.found) and self.found != self._applied


def warn_of_unserved(queue: str) -> None:
    """Log that a queue has no worker: the health check sees only its due jobs."""
    logger.warning(
        "No worker serves queue %s, so its jobs give their slots to other queues. Start a "
        "worker for it.",
        queue,
        extra={"queue": queue},
    )
