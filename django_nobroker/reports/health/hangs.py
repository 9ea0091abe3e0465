"""Finds running jobs that show no progress.

Their queue doesn't count as stalled while other slots are working, or if the jobs that wait for
them are blocked.
"""

from __future__ import annotations

import sys
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.db.models import Max, Q

from ... import tasks
from ...conf import current
from ...db.clock import Now
from ...db.indexes import WrittenOut
from ...exceptions import NobrokerError
from ...integrations import adapters
from ...models import Job, QueueControl, State, Ticket
from ...models.conditions import HasWaiter
from ...models.membership import Among
from ...models.tickets import TASK_TICKETS
from ...policies import policy_of
from ..presence import Presence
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
    silent = _silent(alias, Q(gated=True))
    tickets = Ticket.objects.using(alias)
    closing = tickets.filter(state__in=[Ticket.State.HOLDING, Ticket.State.PENDING])
    closing = closing.exclude(kind=Ticket.Kind.RATE)
    # Throttling a task with long jobs must not fail the check.
    closing = closing.exclude(TASK_TICKETS)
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


def without_time_limit(presence: Presence, *, may_import: bool) -> list[Job]:
    """Return the running jobs that have shown no progress for MAX_WAIT, and that nothing ends.

    Without `may_import`, leave out those whose task or handler this process hasn't imported.
    """
    # The lease of an atomic job isn't renewed while its row is locked.
    is_held = Q(lease_expires_at__gt=Now()) | Q(leased_by__in=presence.identities)
    jobs = Job.objects.using(presence.alias).filter(Among(_silent(presence.alias, is_held)))
    found = jobs.only("queue", "task", "backend", "metadata_text", "leased_at", "finished_at")
    return [job for job in found if (may_import or _is_imported(job)) and not _time_limit(job)]


def _is_imported(job: Job) -> bool:
    if job.task:
        return tasks.if_imported(job.task) is not None
    path = current().options(job.queue).handler
    return not path or path.rpartition(":" if ":" in path else ".")[0] in sys.modules


def _time_limit(job: Job) -> float | None:
    """Return the time limit of a job, as far as this process can find it."""
    options = current().options(job.queue)
    try:
        if limit := job.timeout or options.timeout:
            return limit
        if not job.task:
            return options.handler_policy().timeout
        if task := tasks.if_imported(job.task):
            return policy_of(task.func).timeout
        if adapter := adapters.find(job.task, job.backend):
            return adapter.handler(job)[1].timeout
        return policy_of(tasks.find(job.task).func).timeout
    except NobrokerError:
        return None


def _silent(alias: str, condition: Q) -> dict[int, datetime]:
    """Return the jobs without progress for MAX_WAIT, each with the start of that period."""
    jobs: Any = Job.objects.using(alias).filter(WrittenOut("state", (State.LEASED,)), condition)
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
