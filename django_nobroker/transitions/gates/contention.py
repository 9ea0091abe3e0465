"""Finds the jobs that hold a key for which another queue waits."""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from typing import Any

from django.db.models import F, OuterRef, Q, Subquery

from ... import sql
from ...db.clock import Ahead
from ...db.fields import KeyField
from ...db.indexes import WrittenOut
from ...models import State, Ticket
from ...models.job import job_subquery

# Seconds for which an admitted job may go unclaimed in any case.
UNCLAIMED_FOR = 2.0


def contested() -> Any:
    """Return the tickets of admitted jobs that hold a key at which another queue has a waiter.

    Read them inside `following_indexes()`, or PostgreSQL may sort a whole line for each holder.
    """
    line = Ticket.objects.filter(WrittenOut("state", ("waiting",)), gate=OuterRef("gate"))
    first, last = (Subquery(line.order_by(by).values("queue")[:1]) for by in ("queue", "-queue"))
    # Only the holders of limits, rates and unique keys have a queue.
    holders = Ticket.objects.filter(WrittenOut("state", ("holding",)), queue__gt="")
    return holders.alias(first=first, last=last).filter(
        Q(first__lt=F("queue")) | Q(last__gt=F("queue"))
    )


def unclaimed_holders(alias: str) -> dict[tuple[str, str], list[int]]:
    """Return the jobs with a contested key that no worker has claimed, by gate and queue.

    Call it inside `following_indexes()`, as for `contested`.
    """
    text: Any = KeyField.from_raw
    holders = defaultdict(list)
    for gate, queue, job in _unclaimed_holders(alias).rows():
        holders[text(gate), text(queue)].append(job)
    return holders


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
