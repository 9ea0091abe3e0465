"""Keeps a queue whose jobs go unclaimed from holding keys that other queues need.

It doesn't matter why nobody claims them: the queue may be behind, or lack a worker or a handler.
Such a queue is *set aside* for a while, or until it has a free worker, and a paused one for as long
as it is paused. Its jobs then come last at every key, and give the slots that they haven't used to
the jobs before them.

The same search finds the unique keys of blocked or unclaimed jobs that a free worker could use.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from typing import Any

from django.db import connections
from django.db.models import BigIntegerField, Exists, F, OuterRef, Q, Subquery, Value

from ... import sql
from ...clock import Ahead, Now
from ...fields import KeyField
from ...indexes import WrittenOut
from ...models import (
    BLOCKED_OFFSET,
    Job,
    KeyControl,
    QueueControl,
    State,
    Ticket,
    WorkerProcess,
)

logger = logging.getLogger("django_nobroker")

# Seconds for which an admitted job may go unclaimed while a free worker serves a waiter of another
# queue, and while any other queue has a waiter.
UNCLAIMED_FOR = 2.0
UNCLAIMED_AT_MOST = 5.0
SET_ASIDE_FOR = timedelta(seconds=30)
# For how long the queue of that free worker comes first, so that it can claim what it was given.
WANTED_FOR = timedelta(seconds=1)
# The gates of tickets that apply until their `check_at`, followed by a queue or a name for the jobs
# of a `Withholding`.
ASIDE_QUEUE, WANTED_QUEUE, ASIDE_JOBS = "aside:queue:", "aside:for:", "aside:jobs:"
# The waiters at unique keys that one search reads, and the name before that of any such key.
WAITERS, FIRST_UNIQUE = 2000, "unique:"


@dataclass
class Aside:
    """What is set aside, and for which queues."""

    # Each queue with a number that is higher the later it was set aside.
    queues: dict[str, float] = field(default_factory=dict)
    wanted: set[str] = field(default_factory=set)
    jobs: list[str] = field(default_factory=list)


@dataclass
class Idleness:
    """Keys that stand idle, for a round to act on."""

    gates: set[str] = field(default_factory=set)
    # The queues of their holders.
    unclaimed: set[str] = field(default_factory=set)
    # The queues of their waiters that have a free worker.
    wanted: set[str] = field(default_factory=set)
    # The holders of unused unique keys, each with a waiter that could start.
    runnable: dict[int, int] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.gates or self.runnable)


def marker(gate: str, until: Any, **values: Any) -> Ticket:
    """Return a ticket that sets something aside. A round of any release deletes it in the end."""
    kind, state = Ticket.Kind.AFTER, Ticket.State.IDLE
    return Ticket(gate=gate, kind=kind, state=state, check_at=until, **values)


def anything_aside() -> Q:
    """Return the condition that `read_aside` finds something."""
    return Q(Exists(QueueControl.objects.all())) | Q(Exists(_markers()))


def read_aside(alias: str) -> Aside:
    """Return the queues and jobs that are set aside."""
    aside = Aside()
    for raw, number in _aside(alias).rows():
        if (name := KeyField.from_raw(raw) or "").startswith(ASIDE_JOBS):
            aside.jobs.append(name)
        elif name.startswith(WANTED_QUEUE):
            aside.wanted.add(name.removeprefix(WANTED_QUEUE))
        else:
            queue = name.removeprefix(ASIDE_QUEUE)
            aside.queues[queue] = max(number or math.inf, aside.queues.get(queue, 0))
    return aside


def _markers() -> Any:
    # A range, which every database looks up in the index. ";" follows ":".
    markers = Ticket.objects.filter(gate__gt="aside:", gate__lt="aside;")
    # As an expression, so that the planner doesn't scan the index of all timers.
    return markers.alias(is_over=Q(check_at__lte=Now())).exclude(is_over=Value(True))


@lru_cache
def _aside(alias: str) -> sql.Precompiled:
    paused = QueueControl.objects.using(alias).values_list("queue", Value(0, BigIntegerField()))
    return sql.Precompiled.of(
        _markers().using(alias).values_list("gate", "pk").union(paused, all=True)
    )


def contested() -> Any:
    """Return the tickets of admitted jobs that hold a key at which another queue has a waiter."""
    line = Ticket.objects.filter(WrittenOut("state", ("waiting",)), gate=OuterRef("gate"))
    first, last = (Subquery(line.order_by(by).values("queue")[:1]) for by in ("queue", "-queue"))
    # Only the holders of limits, rates and unique keys have a queue.
    holders = Ticket.objects.filter(WrittenOut("state", ("holding",)), queue__gt="")
    return holders.alias(first=first, last=last).filter(
        Q(first__lt=F("queue")) | Q(last__gt=F("queue"))
    )


def _unclaimed(seconds: float) -> Any:
    """Return the job of a ticket if it has been waiting for a worker for this long."""
    since = Ahead(-seconds)
    # An admitted job may keep an earlier `available_at`. See `moves.PLACE`.
    jobs = Job.objects.filter(Q(progress_at=None) | Q(progress_at__lte=since), pk=OuterRef("job"))
    return jobs.filter(state=State.READY, available_at__lte=since)


@lru_cache
def _idle_holders(alias: str) -> sql.Precompiled:
    jobs = _unclaimed(UNCLAIMED_FOR)
    # A job that has started keeps its unique key.
    may_yield = ~Q(kind=Ticket.Kind.UNIQUE, due_at=None) | Exists(jobs.filter(started_at=None))
    holders = contested().using(alias).filter(Exists(jobs), may_yield)
    is_overdue = Exists(_unclaimed(UNCLAIMED_AT_MOST))
    return sql.Precompiled.of(holders.values_list("gate", "queue", is_overdue))


def find_idleness(alias: str, has_free_worker: Callable[[str], bool], most: int) -> Idleness:
    """Return a page of about `most` keys whose holders should give way."""
    found, connection = Idleness(), connections[alias]
    text: Any = KeyField.from_raw
    holders = [
        (text(gate), text(queue), late) for gate, queue, late in {*_idle_holders(alias).rows()}
    ]
    aside = read_aside(alias).queues if holders else {}
    while holders and len(found.gates) < most:
        some, holders = holders[:most], holders[most:]
        waiting = sql.waiting_queues(sql.dialect(connection), connection, {one[0] for one in some})
        for gate, queue, is_overdue in some:
            others = {one for one in waiting[gate] if one and aside.get(one) != math.inf} - {queue}
            wanted = set(filter(has_free_worker, others))
            if wanted or (is_overdue and others - aside.keys()):
                found.gates.add(gate)
                found.unclaimed.add(queue)
                found.wanted |= wanted
    return found


@lru_cache
def _behind_unused(alias: str) -> sql.Precompiled:
    """Select the jobs that are due and wait for an unused unique key, each with its holder."""
    ready = Job.objects.filter(pk=OuterRef("job"), state=State.READY)
    waiting = Ticket.objects.filter(WrittenOut("state", ("waiting",)))
    # A gate with a line is full. This spares the search most of a backlog.
    line = waiting.filter(gate=OuterRef("gate"), queue=OuterRef("queue"))
    full = Ticket.objects.filter(Exists(line), job=OuterRef("job"), kind__in=Ticket.PER_ATTEMPT)
    unused = _unclaimed(UNCLAIMED_FOR) | ready.filter(available_at__gt=Now())
    may_yield = Exists(unused.filter(started_at=None)) | (~Q(due_at=None) & Exists(unused))
    holders = Ticket.objects.filter(may_yield, gate=OuterRef("gate"), state=Ticket.State.HOLDING)
    is_due = Exists(ready.filter(available_at__lte=Ahead(BLOCKED_OFFSET.total_seconds())))
    after, last = (sql.GivenParameter(name, KeyField()) for name in ("after", "last"))
    waiters: Any = waiting.using(alias).filter(gate__gt=after, gate__lte=last)
    waiters = waiters.annotate(holder=Subquery(holders.values("job")[:1]))
    waiters = waiters.filter(is_due, ~Exists(full), holder__isnull=False)
    return sql.Precompiled.of(waiters.values_list("job", "queue", "holder"))


@lru_cache
def _unique_waiters(alias: str, most: int) -> sql.Precompiled:
    after = sql.GivenParameter("after", KeyField())
    waiting = Ticket.objects.using(alias).filter(WrittenOut("state", ("waiting",)))
    waiting = waiting.filter(gate__gt=after, gate__lt="unique;").order_by("gate")
    return sql.Precompiled.of(waiting.values_list("gate")[:most])


class RunnableSearch:
    """Searches the waiters at unique keys, a page at a time."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._after = FIRST_UNIQUE

    def step(self, has_free_worker: Callable[[str], bool], most: int) -> dict[int, int]:
        """Return about `most` holders of unused keys, each with a waiter that could start."""
        after, self._after = self._after, FIRST_UNIQUE
        if not (page := _unique_waiters(self._alias, WAITERS).rows(after=after)):
            return {}
        last = KeyField.from_raw(page[-1][0]) or ""
        if len(page) == WAITERS:
            self._after = last
        rows = _behind_unused(self._alias).rows(after=after, last=last)
        return _runnable(self._alias, rows, has_free_worker, most)


def _runnable(
    alias: str, waiters: Any, has_free_worker: Callable[[str], bool], most: int
) -> dict[int, int]:
    rows = [(pk, KeyField.from_raw(queue) or "", by) for pk, queue, by in waiters]
    aside = read_aside(alias).queues if rows else {}
    rows = sorted(row for row in rows if has_free_worker(row[1]) and aside.get(row[1]) != math.inf)
    found: dict[int, int] = {}
    while rows and len(found) < most:
        some, rows = rows[:most], rows[most:]
        held_up = _without_room(alias, [pk for pk, *_ in some])
        found = {holder: pk for pk, _, holder in reversed(some) if pk not in held_up} | found
    return found


def _without_room(alias: str, jobs: Collection[int]) -> set[int]:
    """Return those of these jobs that have a limit or rate whose slots are all in use."""
    connection = connections[alias]
    dialect = sql.dialect(connection)
    tickets = sql.read_tickets(dialect, connection, jobs, kinds=Ticket.PER_ATTEMPT)
    if not (gates := {one.gate for one in tickets if one.is_slot}):
        return set()
    used: Counter[str] = Counter()
    for group in sql.count_holders(dialect, connection, gates):
        # An admitted job gives way if nobody claims it.
        used[group.gate] += 0 if group.is_ready and not group.mode else group.size
    counts = {key.gate: key.capacity for key in sql.read_keys(connection, gates)}
    paused = KeyControl.objects.using(alias).filter(pk__in=gates, paused_until__gt=Now())
    closed = set(paused.values_list("gate", flat=True))
    return {
        one.job
        for one in tickets
        if one.gate in closed or used[one.gate] >= (counts.get(one.gate) or one.slots)
    }


def bring_back(alias: str, has_free_worker: Callable[[str], bool]) -> set[str]:
    """End the time aside of queues that have a free worker; return all that were aside."""
    aside = read_aside(alias).queues
    if gates := [
        ASIDE_QUEUE + one for one in aside if aside[one] != math.inf and has_free_worker(one)
    ]:
        tickets = Ticket.objects.using(alias)
        # By id: on MySQL, the UPDATE would lock every row that it reads.
        ids = list(tickets.filter(gate__in=gates).values_list("pk", flat=True))
        tickets.filter(pk__in=ids).update(check_at=Now())
    return set(aside)


def warn_of_unserved(alias: str, queues: Collection[str]) -> set[str]:
    """Log and return the queues that have no worker: the health check sees only their due jobs."""
    served = WorkerProcess.objects.using(alias).up().served()
    paused = QueueControl.objects.using(alias).values_list("queue", flat=True)
    found = {name for name in {*queues} - {*paused} if not any(one.serves(name) for one in served)}
    for queue in sorted(found):
        logger.warning(
            "No worker serves queue %s, so its jobs give their slots to other queues. Start a "
            "worker for it.",
            queue,
            extra={"queue": queue},
        )
    return found
