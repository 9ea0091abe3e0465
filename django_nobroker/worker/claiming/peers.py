"""Keeps many idle workers from polling for a new job at the same moment.

All workers hear the same notifications. A notification's random number puts them in an order: the
first polls at once, the others later, in growing groups. Later notifications share that
one poll.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ... import transitions
from ...clock import monotonic

# Seconds between two groups: a little more than the first worker needs to lease a job.
# It needs longer the more workers there are, since they share the processors.
GROUP_DELAY = 0.002
DELAY_PER_WORKER = 0.0002
MAX_GROUP_DELAY = 0.012


class Peers:
    """The workers that are up and serve the same queues, and this worker's place among them."""

    def __init__(self, count: int = 1, rank: int = 0) -> None:
        self.update(count, rank)

    def update(self, count: int, rank: int) -> None:
        """Set how many workers there are, this one included, and how many come before it."""
        # One tuple, so that no other thread reads half of it. The row of a worker that was stopped
        # for long may be gone: it still counts itself.
        self._place = (max(1, count), rank)

    @property
    def count(self) -> int:
        """How many there are, this one included."""
        return self._place[0]

    @property
    def has_others(self) -> bool:
        """Whether there are other workers."""
        return self._place[0] > 1

    def delay(self, number: int) -> float:
        """Return the seconds that this worker waits before it follows a notification."""
        count, rank = self._place
        # The groups are of one, one, two, four, eight…
        group = ((rank - number) % count).bit_length()
        return group * min(GROUP_DELAY + DELAY_PER_WORKER * count, MAX_GROUP_DELAY)


class PendingNotifications:
    """Received notifications, each held until it is this worker's turn to act on it."""

    def __init__(self, serves: Callable[[str], bool], peers: Peers) -> None:
        self._serves = serves
        self._peers = peers
        self._clock = monotonic
        self._due_at: dict[str, float] = {}

    def add(self, texts: Iterable[str]) -> None:
        """Add notifications of new jobs in the queues that this worker serves."""
        for notification in filter(None, map(transitions.JobNotification.parse, texts)):
            if notification.name == transitions.EVERY_QUEUE or self._serves(notification.queue):
                due_at = self._clock() + self._peers.delay(notification.number)
                self._due_at[notification.name] = min(
                    due_at, self._due_at.get(notification.name, due_at)
                )

    def seconds_to_next(self, most: float) -> float:
        """Return the seconds until one is due, up to `most`."""
        return max(0.0, min([most, *(at - self._clock() for at in self._due_at.values())]))

    def pop_due(self) -> list[str]:
        """Return and forget the names of the lanes to poll now."""
        now = self._clock()
        names = [name for name, at in self._due_at.items() if at <= now]
        for name in names:
            del self._due_at[name]
        return names
