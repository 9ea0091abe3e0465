"""Which of a worker's queues comes first: by rank, or by weight.

A scheduler gives each queue a place. `Lanes` sorts by it, and lets queues of one rank take turns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ..options import WorkerOptions
from .shares import Shares


class Scheduler(Protocol):
    """Orders the queues. Used on the claimer's thread."""

    def place(self, queue: str) -> Any:
        """Return a key that sorts the queue to serve first."""

    def rank(self, queue: str) -> int:
        """Return a number that the queues which take turns have in common."""

    def limit(self, room: int, due: Callable[[], list[str]]) -> int:
        """Return how much of the room the first of the due queues may fill."""

    def resume(self, after: str | None, *, at_random: bool) -> None:
        """Go on where the previous process has stopped: after a queue, or at any one."""

    def begin_poll(self) -> None:
        """Bring the places up to date."""

    def note_served(self, queue: str) -> None:
        """Record that jobs were claimed from a queue."""

    def note_free(self) -> None:
        """Record that a slot stays free, because no queue has a job for it."""


class ByRank:
    """Serves queues in strict order of their rank, whatever they were given before."""

    def __init__(self, options: WorkerOptions) -> None:
        self.place = self.rank = options.rank

    def limit(self, room: int, due: Callable[[], list[str]]) -> int:
        return room

    def resume(self, after: str | None, *, at_random: bool) -> None:
        pass

    def begin_poll(self) -> None:
        pass

    def note_served(self, queue: str) -> None:
        pass

    def note_free(self) -> None:
        pass


class ByWeight:
    """Serves the queue that is furthest behind its share. Only those of one pattern take turns."""

    def __init__(self, options: WorkerOptions, shares: Shares) -> None:
        self.place = shares.order
        self.rank = options.served.position
        self._shares = shares

    def limit(self, room: int, due: Callable[[], list[str]]) -> int:
        return self._shares.limit(room, due())

    def resume(self, after: str | None, *, at_random: bool) -> None:
        if at_random:
            self._shares.shuffle()
        if after is not None:
            self._shares.note_ran(after, 0.0)

    def begin_poll(self) -> None:
        self._shares.update()

    def note_served(self, queue: str) -> None:
        self._shares.note_served(queue)

    def note_free(self) -> None:
        self._shares.note_free()
