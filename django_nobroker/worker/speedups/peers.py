"""Keeps many idle workers from all polling for one new job.

All workers hear the same notices. Each notice has a number, and each number puts the workers in
another order: the first polls at once, the others later, in growing groups. A worker that finds a
lane empty notifies the others, who then need not poll it, and polls it once more itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from ... import transitions
from ...clock import monotonic
from ..runtime.link import Link

# Seconds between two groups: a little more than the first worker needs to lease a job and to notify
# the others. It needs longer the more of them there are, since they share the processors.
GROUP_EVERY = 0.002
MORE_FOR_EACH = 0.0002
GROUP_EVERY_AT_MOST = 0.012
# Seconds for which a lane reported as empty is polled again: longer than a process that enqueues
# waits between two notices for one lane.
RECHECK_FOR = 0.015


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
    def are_there(self) -> bool:
        """Whether there is any beside this one."""
        return self._place[0] > 1

    def delay(self, number: int) -> float:
        """Return the seconds that this worker waits before it follows the notice of that number."""
        count, rank = self._place
        # The groups are of one, one, two, four, eight…
        group = ((rank - number) % count).bit_length()
        return group * min(GROUP_EVERY + MORE_FOR_EACH * count, GROUP_EVERY_AT_MOST)


class NoPeers(Peers):
    """Disabled: every worker polls at once, and notifies nobody."""

    are_there = False

    def delay(self, number: int) -> float:
        return 0.0


class PendingNotices:
    """The notices that a worker has heard, each until it is this worker's turn to follow it."""

    def __init__(self, serves: Callable[[str], bool], peers: Peers) -> None:
        self._serves = serves
        self._peers = peers
        self._clock = monotonic
        self._due_at: dict[str, float] = {}

    def add(self, texts: Iterable[str]) -> None:
        """Add notices of new jobs; drop those of lanes that another worker found empty."""
        for notice in filter(None, map(transitions.Notice.parse, texts)):
            if notice.number is None:
                self._due_at.pop(notice.name, None)
            elif notice.name == transitions.EVERY_QUEUE or self._serves(notice.queue):
                due_at = self._clock() + self._peers.delay(notice.number)
                self._due_at[notice.name] = min(due_at, self._due_at.get(notice.name, due_at))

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


class Rechecks:
    """The lanes that this worker has reported as empty, and has to poll again.

    The notice of a job that came in between may have reached nobody, or others who then heard that
    the lane is empty. If this worker cannot take that job, or ends, it notifies them.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._clock = monotonic
        self._until: dict[str, float] = {}

    def after_poll(self, empty: Sequence[str] | None, link: Link) -> bool:
        """Notify the others of what a poll found, if need be; return whether to poll again soon.

        `empty` names the lanes found or left empty; None: this worker cannot take all jobs.
        """
        if empty is None:
            lanes, self._until = self._until, {}
            if lanes:
                link.run(lambda: transitions.call(link.alias, lanes))
            return False
        now = self._clock()
        self._until = {lane: until for lane, until in self._until.items() if now < until}
        if empty and self._peers.are_there:
            link.run(lambda: transitions.notify_empty(link.alias, empty))
            self._until |= dict.fromkeys(empty, now + RECHECK_FOR)
        return bool(self._until)
