"""Keeps a queue whose jobs go unclaimed from holding keys that other queues need.

It doesn't matter why nobody claims them: the queue may be behind, or lack a worker or a handler.
Such a queue is *set aside* for a while, and a paused one for as long as it is paused. Its jobs then
come last at every key, and give the slots that they haven't used to the jobs before them.
"""

from __future__ import annotations

import logging
import math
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
from ...models import Job, QueueControl, State, Ticket, WorkerProcess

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
