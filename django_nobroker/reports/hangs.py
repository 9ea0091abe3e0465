"""Finds running jobs that show no progress while blocked jobs wait for them.

Blocked jobs are not due, so their queue does not count as stalled however long they wait.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db.models import Max

from ..clock import Now
from ..conf import current
from ..indexes import WrittenOut
from ..models import Job, QueueControl, State, Ticket
from ..models.conditions import HasWaiter
from .stalls import SIGNS_OF_LIFE

# Up to this many gates are checked, and up to this many holders and waiters of each.
MOST_GATES = 20
MOST_JOBS = 500


class Hangs(NamedTuple):
    """The IDs of the jobs that have kept others waiting for MAX_WAIT without progress."""

    # Together they hold all the slots of a key.
    holders: list[int]
    # Other jobs depend on them, directly or through a batch.
    parents: list[int]


def find(alias: str) -> Hangs:
    """Return the hung jobs that others wait for."""
    silent = _silent(alias)
    tickets = Ticket.objects.using(alias)
    closing = tickets.filter(state__in=[Ticket.State.HOLDING, Ticket.State.PENDING])
    closing = closing.exclude(kind=Ticket.Kind.RATE)
    awaited = closing.filter(HasWaiter(), job__in=list(silent))
    gates: dict[tuple[str, str], set[int]] = {}
    for gate, state, pk in awaited.order_by("job").values_list("gate", "state", "job"):
        gates.setdefault((gate, state), set()).add(pk)
    holders: set[int] = set()
    parents: set[int] = set()
    for (gate, state), jobs in list(gates.items())[:MOST_GATES]:
        if not _has_waited(alias, gate, min(silent[pk] for pk in jobs)):
            continue
        if state == Ticket.State.PENDING:
            parents |= jobs
        elif not closing.filter(gate=gate, job__isnull=False).exclude(job__in=jobs).exists():
            holders |= jobs
    return Hangs(sorted(holders), sorted(parents))


def _silent(alias: str) -> dict[int, datetime]:
    """Return the gated jobs without progress for MAX_WAIT, each with the start of that period."""
    jobs: Any = Job.objects.using(alias).filter(WrittenOut("state", (State.LEASED,)), gated=True)
    rows = jobs.values_list("pk", "queue").annotate(*map(Max, SIGNS_OF_LIFE), now=Max(Now()))
    found = {}
    for pk, queue, *times, now in rows.order_by("leased_at__max")[:MOST_JOBS]:
        if (seconds := current().options(queue).max_wait) is not None:
            cutoff = now - timedelta(seconds=seconds)
            if max(filter(None, times), default=now) <= cutoff:
                found[pk] = cutoff
    return found


def _has_waited(alias: str, gate: str, since: datetime) -> bool:
    """Return whether a job of an unpaused queue has been due at a gate since a time."""
    waiting = Ticket.objects.using(alias).filter(gate=gate, state=Ticket.State.WAITING)
    ids = list(waiting.order_by("job").values_list("job", flat=True)[:MOST_JOBS])
    paused = QueueControl.objects.using(alias).values("queue")
    jobs = Job.objects.using(alias).filter(pk__in=ids).exclude(queue__in=paused)
    return any(job.due_at <= since for job in jobs.only("state", "available_at", "gated"))
