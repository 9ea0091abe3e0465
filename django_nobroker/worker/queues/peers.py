"""Keeps idle workers from all polling for one new job.

All workers hear the same notifications, and a notification's random number puts them in an order.
The first claims at once. Each of the others waits a little longer than the one before, and then
scans the lanes. The first of them to find the lane empty calls the notification off for the rest.

So a job that is one of few costs one more poll, whatever the number of workers. If nobody calls a
notification off, as in a burst or when workers are busy or dead, every worker polls.

Only one round runs at a time, and a busy worker runs it too. So only the first worker follows a
notification that asks for a round, and the second stands by. The others have their regular polls.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from ...db.clock import monotonic
from ...transitions.gates.timer import STANDBY
from ...transitions.notifications import EMPTY, EVERY_QUEUE, GATES, MIN_INTERVAL, JobNotification

# Every worker polls within this many seconds of a request for a round, whatever its poll interval.
LONGEST_DELAY = 1.0


class Peers:
    """The workers that are up and serve the same queues, and this worker's place among them."""

    def __init__(self, count: int = 1, index: int = 0) -> None:
        self.update(count, index)
        # The notifications that the next poll follows after a delay. A busy worker forgets them.
        self.delayed: deque[JobNotification] = deque(maxlen=100)
        # When this worker last heard a request for a round, which shows that some job has gates.
        self.gates_heard_at = -math.inf

    def update(self, count: int, index: int, free: int = 0) -> None:
        """Set how many workers there are, this one included, and how many come before it.

        `free` of the others had a free slot at their last heartbeat.
        """
        # Without notifications, each worker polls this many times less often than it would alone.
        # The factor is 2 because each worker also polls after its own jobs.
        self.slowdown = 1 + 2 * free
        # One tuple, so that no other thread reads half of it. The row of a worker that was stopped
        # for long may be gone: it still counts itself.
        self._place = (max(1, count), index)

    @property
    def count(self) -> int:
        """How many there are, this one included."""
        return self._place[0]

    @property
    def has_others(self) -> bool:
        """Whether there are other workers."""
        return self._place[0] > 1

    def position(self, number: int) -> int:
        """Return how many workers come before this one for a notification."""
        count, index = self._place
        return (index - number) % count

    def delay(self, number: int) -> float:
        """Return the seconds that this worker waits before it follows a notification.

        The second worker waits for the jobs that the sender's rate limit has left unannounced.
        """
        position = self.position(number)
        return MIN_INTERVAL * (1 + math.log(position)) if position else 0.0

    def take_delayed(self) -> list[JobNotification]:
        """Return and forget `delayed`, to which another thread may be adding."""
        return [self.delayed.popleft() for _ in range(len(self.delayed))]


class _Pending(NamedTuple):
    heard_at: float
    delay: float


class PendingNotifications:
    """Received notifications, each held until this worker's delay is over, or it is called off."""

    def __init__(
        self, serves: Callable[[str], bool], peers: Peers, poll_interval: float | None = None
    ) -> None:
        self._serves = serves
        self._polls_rarely = (poll_interval or 0.0) > LONGEST_DELAY
        self._peers = peers
        self._clock = monotonic
        self._pending: dict[JobNotification, _Pending] = {}

    def add(self, texts: Iterable[str]) -> None:
        """Add notifications of new jobs in the queues that this worker serves."""
        for text in texts:
            if (one := JobNotification.parse(text.removesuffix(EMPTY))) is None:
                continue
            if text.endswith(EMPTY):
                self._pending.pop(one, None)
            elif one.name == EVERY_QUEUE or self._serves(one.queue):
                self._hold(one)

    def _hold(self, one: JobNotification) -> None:
        if not one.name.endswith(GATES):
            self._pending[one] = _Pending(self._clock(), self._peers.delay(one.number))
            return
        self._peers.gates_heard_at = self._clock()
        if (position := self._peers.position(one.number)) < 2:
            self._pending[one] = _Pending(self._clock(), position * STANDBY)
        elif self._polls_rarely:
            self._pending[one] = _Pending(self._clock(), LONGEST_DELAY)

    def seconds_to_next(self, most: float) -> float:
        """Return the seconds until one is due, up to `most`."""
        now = self._clock()
        return max(0.0, min([most, *(at + delay - now for at, delay in self._pending.values())]))

    def pop_due(self) -> list[str]:
        """Return and forget the names of the lanes to poll now."""
        now, pending = self._clock(), self._pending
        names = {one.name: None for one, (at, delay) in pending.items() if at + delay <= now}
        # The poll also serves the lane's other notifications, once their jobs have all arrived.
        for one, (at, delay) in list(pending.items()):
            if one.name in names and at + min(delay, MIN_INTERVAL) <= now:
                del pending[one]
                if delay:
                    self._peers.delayed.append(one)
        return list(names)
