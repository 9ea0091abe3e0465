"""Which job comes first at a key: by the tier of its queue, then by its priority.

A queue's tier is NORMAL unless it is paused, or `idle_keys` has set it aside.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from ... import sql
from ...models import BLOCKED_TIME
from .changes import Entry

# The tier of a queue. Lower ones come first at a key.
NORMAL, BEHIND, STOPPED, PAUSED = range(4)


class Urgency(NamedTuple):
    """Lower ones come first at a key."""

    tier: int
    # The job's priority, negated.
    rank: int


class Head(NamedTuple):
    """The first job of a queue. Jobs that aren't due come last."""

    is_later: bool
    rank: int
    available_at: datetime
    id: int


@dataclass
class Aside:
    """The queues that are set aside or paused, and the jobs that are withheld, in one round."""

    # The tier of each queue, unless it is NORMAL.
    queues: dict[str, int] = field(default_factory=dict)
    # The first job of each queue that is BEHIND.
    heads: dict[str, Head] = field(default_factory=dict)
    # The admitted jobs that must give way to a waiter of another queue.
    unclaimed: Collection[int] = ()
    # The names of the markers that withhold jobs.
    withholdings: list[str] = field(default_factory=list)

    def of_waiter(self, job: Entry | sql.Waiting) -> Urgency:
        """Return the urgency of a job in line. The first job of a queue is never BEHIND."""
        tier = self.queues.get(job.queue, NORMAL)
        if tier == BEHIND:
            own = Head(False, job.rank, job.place_in_queue or BLOCKED_TIME, job.id)
            if own <= self.heads.get(job.queue, own):
                tier = NORMAL
        return Urgency(tier, job.rank)

    def of_admitted(self, job: Entry | sql.Holders) -> Urgency:
        """Return the urgency of an admitted job. It keeps its slots if its queue is only BEHIND."""
        tier = self.queues.get(job.queue, NORMAL)
        return Urgency(NORMAL if tier == BEHIND else tier, job.rank)

    def of_holder(self, job: Entry) -> Urgency:
        """Like `of_admitted`, but a job in `unclaimed` is ranked like a waiter."""
        return self.of_waiter(job) if job.id in self.unclaimed else self.of_admitted(job)


def first_jobs(alias: str, lanes: list[sql.Lane]) -> dict[str, Head]:
    """Return the first job of each queue among these lanes. It may take a query for each lane."""
    heads: dict[str, Head] = {}
    for lane in lanes:
        pk: Any = lane.head
        if not isinstance(pk, int):
            pk = lane.jobs(alias).values_list("pk", flat=True).first() or 0
        head = Head(lane.due_in > 0, -lane.priority, lane.begins_at or BLOCKED_TIME, pk)
        heads[lane.queue] = min(head, heads.get(lane.queue, head))
    return heads
