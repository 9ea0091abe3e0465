"""Keeps a job that no worker is about to claim from holding keys that other queues need.

An admitted job has its slots before it is claimed. If it goes unclaimed while another queue waits
at one of its keys, its queue is *set aside* for a while, in one of two ways:

- *Stopped*: no worker will claim from it. Its jobs give their slots to any other queue.
- *Behind*: other jobs are ahead in the queue, while a worker is about to claim the waiter. The job
  gives its slots to that waiter.

The waiters of such a queue come last at every key, and so do those of a paused queue. A job that is
next in a queue that is only behind is never set aside: otherwise a busy queue would starve it.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Exists, F, OuterRef, Q, Subquery, Value

from ... import sql
from ...clock import Ahead, Now, monotonic
from ...fields import KeyField
from ...indexes import WrittenOut
from ...models import BLOCKED_TIME, Job, QueueControl, State, Ticket, WorkerProcess
from ...models.job import job_subquery
from ...values.queue_filter import QueueFilter
from .changes import Entry

logger = logging.getLogger("django_nobroker")

# Seconds for which an admitted job may go unclaimed in any case.
UNCLAIMED_FOR = 2.0
SET_ASIDE_FOR = timedelta(seconds=30)
# Seconds between two searches for idle keys, and at least this many times the last one's duration.
SEARCH_INTERVAL, SEARCH_REST = 0.5, 20
# The tier of a queue. Lower ones come first at a key.
NORMAL, BEHIND, STOPPED, PAUSED = range(4)
# The gates of tickets that apply until their `check_at`, followed by a queue or a name for the jobs
# of a `Withholding`.
MARKERS = {BEHIND: "aside:behind:", STOPPED: "aside:queue:"}
ASIDE_JOBS = "aside:jobs:"

# Whether a worker will claim a queue's first job, given whether that is a task, and which queues
# have due jobs.
WillClaim = Callable[[str, bool, Collection[str]], bool]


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
    """What is set aside, as a round sees it."""

    # The tier of each queue, unless it is NORMAL.
    queues: dict[str, int] = field(default_factory=dict)
    # The first job of each queue that is BEHIND.
    heads: dict[str, Head] = field(default_factory=dict)
    # The admitted jobs that must give way to a waiter of another queue.
    unclaimed: Collection[int] = ()
    # The gates of the tickets that withhold jobs.
    jobs: list[str] = field(default_factory=list)

    def of_waiter(self, job: Entry | sql.Waiting) -> Urgency:
        """Return the urgency of a job in line. The next job of a queue is never BEHIND."""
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
        """Like `of_admitted`, but a job that must give way counts as a waiter."""
        return self.of_waiter(job) if job.id in self.unclaimed else self.of_admitted(job)


@dataclass
class Idleness:
    """Keys that stand idle, for a round to act on."""

    gates: set[str] = field(default_factory=set)
    # The queues to set aside, each with its new tier.
    queues: dict[str, int] = field(default_factory=dict)
    # See `Aside.unclaimed`.
    unclaimed: set[int] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.gates)


def marker(gate: str, until: Any, **values: Any) -> Ticket:
    """Return a ticket that sets something aside. A round of any release deletes it in the end."""
    kind, state = Ticket.Kind.AFTER, Ticket.State.IDLE
    return Ticket(gate=gate, kind=kind, state=state, check_at=until, **values)


def anything_aside() -> Q:
    """Return the condition that `read_aside` finds something."""
    return Q(Exists(QueueControl.objects.all())) | Q(Exists(markers()))


def read_aside(alias: str, idleness: Idleness) -> Aside:
    """Return what is set aside, together with what `idleness` proposes."""
    queues, jobs = _read_markers(alias)
    for queue, tier in idleness.queues.items():
        queues[queue] = max(tier, queues.get(queue, NORMAL))
    behind = [queue for queue, tier in queues.items() if tier == BEHIND]
    connection = connections[alias]
    lanes = sql.dialect(connection).lanes(connection, behind) if behind else []
    return Aside(queues, _first_jobs(alias, lanes), idleness.unclaimed, jobs)


def _read_markers(alias: str) -> tuple[dict[str, int], list[str]]:
    """Return `Aside.queues` and `Aside.jobs`."""
    names = _aside(alias).texts()
    queues: dict[str, int] = {}
    # A higher tier replaces a lower one.
    for tier, prefix in MARKERS.items():
        queues |= {name.removeprefix(prefix): tier for name in names if name.startswith(prefix)}
    queues |= {name: PAUSED for name in names if ":" not in name}
    return queues, [name for name in names if name.startswith(ASIDE_JOBS)]


def markers() -> Any:
    """Return the tickets that currently set something aside."""
    # A range, which every database looks up in the index. ";" follows ":".
    found = Ticket.objects.filter(gate__gt="aside:", gate__lt="aside;")
    # As an expression, so that the planner doesn't scan the index of all timers.
    return found.alias(is_over=Q(check_at__lte=Now())).exclude(is_over=Value(True))


@lru_cache
def _aside(alias: str) -> sql.Precompiled:
    paused = QueueControl.objects.using(alias).values_list("queue")
    return sql.Precompiled.of(markers().using(alias).values_list("gate").union(paused, all=True))


def _first_jobs(alias: str, lanes: list[sql.Lane]) -> dict[str, Head]:
    """Return the first job of each queue among these lanes. It may take a query for each lane."""
    heads: dict[str, Head] = {}
    for lane in lanes:
        pk: Any = lane.head
        if not isinstance(pk, int):
            pk = lane.jobs(alias).values_list("pk", flat=True).first() or 0
        head = Head(lane.due_in > 0, -lane.priority, lane.begins_at or BLOCKED_TIME, pk)
        heads[lane.queue] = min(head, heads.get(lane.queue, head))
    return heads


def contested() -> Any:
    """Return the tickets of admitted jobs that hold a key at which another queue has a waiter."""
    line = Ticket.objects.filter(WrittenOut("state", ("waiting",)), gate=OuterRef("gate"))
    first, last = (Subquery(line.order_by(by).values("queue")[:1]) for by in ("queue", "-queue"))
    # Only the holders of limits, rates and unique keys have a queue.
    holders = Ticket.objects.filter(WrittenOut("state", ("holding",)), queue__gt="")
    return holders.alias(first=first, last=last).filter(
        Q(first__lt=F("queue")) | Q(last__gt=F("queue"))
    )


@lru_cache
def _unclaimed_holders(alias: str) -> sql.Precompiled:
    since = Ahead(-UNCLAIMED_FOR)
    # An admitted job may keep an earlier `available_at`. See `moves.PLACE`.
    is_unclaimed = Q(progress_at=None) | Q(progress_at__lte=since)
    is_unclaimed &= Q(state=State.READY, available_at__lte=since)
    # A job that has started keeps its unique key.
    may_yield = ~Q(kind=Ticket.Kind.UNIQUE, due_at=None) | job_subquery(Q(started_at=None))
    holders = contested().using(alias).filter(job_subquery(is_unclaimed), may_yield)
    return sql.Precompiled.of(holders.values_list("gate", "queue", "job"))


class IdleKeys:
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
        search = IdleKeySearch(self._alias, workers, free, has_room)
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


class IdleKeySearch:
    """One search. It reads about workers only if it finds an idle key or a stopped queue."""

    def __init__(
        self,
        alias: str,
        workers: Mapping[QueueFilter, WillClaim],
        free: Iterable[QueueFilter],
        has_room: bool,
    ) -> None:
        """`workers` are those of this process, by what they serve. Some of them are `free`.

        `has_room`: they claim a job right after the round.
        """
        self._alias = alias
        self._connection = connections[alias]
        self._dialect = sql.dialect(self._connection)
        self._workers = workers
        self._free = free
        self._has_room = has_room
        self._tiers = defaultdict(lambda: NORMAL, _read_markers(alias)[0])
        self._lanes = self._dialect.lanes(self._connection, None)
        self._found = Idleness()
        # The queues that hold an idle key, and that no worker serves.
        self.unserved: set[str] = set()

    def run(self, most: int) -> Idleness:
        """Return a page of about `most` holders that should give way."""
        self._bring_back()
        if len({lane.queue for lane in self._lanes}) < 2:
            # No two queues can want the same key, which is cheaper to see than every holder.
            return self._found
        text: Any = KeyField.from_raw
        holders = defaultdict(list)
        for gate, queue, job in _unclaimed_holders(self._alias).rows():
            holders[text(gate), text(queue)].append(job)
        left, found = [*holders], self._found
        while left and max(len(found.gates), len(found.unclaimed)) < most:
            some, left = left[:most], left[most:]
            waiting = sql.waiting_queues(self._dialect, self._connection, {one[0] for one in some})
            for gate, queue in some:
                others = {one for one in waiting[gate] if one and self._tiers[one] < STOPPED}
                if others := others - {queue}:
                    self._find_yielding(gate, queue, holders[gate, queue], others, most)
        return found

    def _find_yielding(
        self, gate: str, queue: str, jobs: list[int], others: set[str], most: int
    ) -> None:
        """Decide whether the unclaimed jobs of a queue give a key to the waiters of `others`."""
        found, working = self._found, set(filter(self._is_working, others))
        free = {one for one in working if any(served.serves(one) for served in self._free)}
        # In a queue without due jobs, the waiter is next.
        free |= {one for one in working - free - self._due if self._claims_soon(one, queue)}
        head = self._heads.get(queue)
        jobs = [pk for pk in jobs if head and pk != head.id]
        if self._tiers[queue] >= STOPPED or not self._is_working(queue):
            self._set_aside({queue}, STOPPED)
            if self._tiers[queue] < STOPPED and not self._is_served(queue):
                self.unserved.add(queue)
        elif free and jobs:
            found.unclaimed.update(sorted(jobs, reverse=True)[: most - len(found.unclaimed)])
            # The slots would stay idle if they went to another busy queue.
            self._set_aside({queue, *working} - free, BEHIND)
        else:
            return
        found.gates.add(gate)
        # If no waiter's queue is working, stop none of them: a program that leases with SQL is
        # invisible here, so each queue must get the key in turn.
        self._set_aside(others - working if working else set(), STOPPED)

    def _claims_soon(self, queue: str, holder: str) -> bool:
        """Return whether a busy worker will claim from `queue` before `holder` moves on.

        Any other may be in a job that takes hours, during which the key would be idle.
        """
        if self._has_room and any(served.serves(queue) for served in self._workers):
            return True
        of_holder = [served for served in (*self._workers, *self._served) if served.serves(holder)]
        return bool(of_holder) and all(served.serves(queue) for served in of_holder)

    def _set_aside(self, queues: set[str], tier: int) -> None:
        self._found.queues |= {one: tier for one in queues if self._tiers[one] < tier}

    def _bring_back(self) -> None:
        """End the time aside of the stopped queues that are known to have a worker."""
        stopped = [queue for queue, tier in self._tiers.items() if tier == STOPPED]
        if queues := [one for one in stopped if self._is_running(one) or self._will_claim(one)]:
            tickets = Ticket.objects.using(self._alias)
            found = tickets.filter(gate__in=[MARKERS[STOPPED] + queue for queue in queues])
            # By id: on MySQL, the UPDATE would lock every row that it reads.
            tickets.filter(pk__in=list(found.values_list("pk", flat=True))).update(check_at=Now())
            self._tiers.update(dict.fromkeys(queues, NORMAL))

    def _is_working(self, queue: str) -> bool:
        """Return whether a worker will claim the first job of a queue, as far as this one knows."""
        if self._is_running(queue):
            return True
        if any(served.serves(queue) for served in self._workers):
            return self._will_claim(queue)
        # Trust another process's worker. If it passes over the queue, it sets that aside itself.
        return self._is_served(queue)

    def _is_running(self, queue: str) -> bool:
        """Return whether a job like the first one runs: tasks and payloads may differ in worker."""
        return (queue, queue in self._with_tasks) in self._running

    def _will_claim(self, queue: str) -> bool:
        return any(
            served.serves(queue) and will_claim(queue, queue in self._with_tasks, self._due)
            for served, will_claim in self._workers.items()
        )

    def _is_served(self, queue: str) -> bool:
        return any(served.serves(queue) for served in (*self._workers, *self._served))

    @cached_property
    def _heads(self) -> dict[str, Head]:
        return _first_jobs(self._alias, self._lanes)

    @cached_property
    def _due(self) -> set[str]:
        due = {queue for queue, head in self._heads.items() if not head.is_later}
        return {queue for queue in due if self._tiers[queue] != PAUSED}

    @cached_property
    def _with_tasks(self) -> set[str]:
        """The queues whose first job is a task."""
        ids = [head.id for head in self._heads.values()]
        rows = self._dialect.read_jobs(self._connection, ("queue", "task"), ids) if ids else ()
        return {queue for queue, task in rows if task}

    @cached_property
    def _running(self) -> set[tuple[str, bool]]:
        leased = Job.objects.using(self._alias).filter(WrittenOut("state", (State.LEASED,)))
        rows = leased.filter(lease_expires_at__gt=Now()).values_list("queue", "task")
        return {(queue, bool(task)) for queue, task in rows.order_by().distinct()}

    @cached_property
    def _served(self) -> list[QueueFilter]:
        return WorkerProcess.objects.using(self._alias).up().served()


def warn_of_unserved(queue: str) -> None:
    """Log that a queue has no worker: the health check sees only its due jobs."""
    logger.warning(
        "No worker serves queue %s, so its jobs give their slots to other queues. Start a "
        "worker for it.",
        queue,
        extra={"queue": queue},
    )
