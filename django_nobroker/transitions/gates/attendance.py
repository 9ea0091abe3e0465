"""Keeps a queue that nobody serves from holding the slots of keys that it shares with others.

Such a queue counts as paused at the gates until somebody leases from it. Programs that use plain
SQL don't announce themselves, so it gets another try after ten minutes in any case.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import lru_cache

from django.db.models import Exists, OuterRef, Subquery

from ... import sql
from ...clock import Ahead, Now
from ...models import Job, KeyControl, QueueControl, State, Ticket, WorkerProcess
from ...models.tickets import QUEUE_PREFIX
from . import controls

logger = logging.getLogger("django_nobroker")

# Seconds for which an admitted job has to go unclaimed, and for which its queue is then set aside.
UNCLAIMED_FOR = 5.0
SET_ASIDE_FOR = 600.0


def stopped_queues(alias: str) -> set[str]:
    """Return the queues whose jobs get no slots: those that are paused or set aside."""
    return {name.removeprefix(QUEUE_PREFIX) for name in _stopped(alias).texts()}


@lru_cache
def _stopped(alias: str) -> sql.Repeated:
    keys = KeyControl.objects.using(alias).filter(paused_until__gt=Now())
    set_aside = keys.filter(gate__startswith=QUEUE_PREFIX).values_list("gate")
    paused = QueueControl.objects.using(alias).values_list("queue")
    return sql.Repeated.of(paused.union(set_aside, all=True))


def attend(alias: str, is_served: Callable[[str], bool]) -> None:
    """Give slots again to the queues that the caller is about to lease from."""
    for queue in filter(is_served, _set_aside(alias)):
        controls.change(alias, [QUEUE_PREFIX + queue], paused_until=None)


def set_aside_unserved(alias: str) -> None:
    """Take back the slots of queues that no worker serves, if jobs of other queues need them."""
    jobs, tickets = Job.objects.using(alias), Ticket.objects.using(alias)
    job = jobs.filter(pk=OuterRef("job"), state=State.READY)
    unclaimed = Subquery(job.filter(available_at__lt=Ahead(-UNCLAIMED_FOR)).values("queue"))
    holders = tickets.filter(state=Ticket.State.HOLDING, kind__in=Ticket.PER_ATTEMPT)
    held = {*holders.filter(job__isnull=False).values_list(unclaimed, "gate")}
    if not (queues := {queue for queue, _ in held if queue is not None}):
        return
    served = WorkerProcess.objects.using(alias).up().served()
    queues = {queue for queue in queues if not any(one.serves(queue) for one in served)}
    for queue in sorted(queues):
        gates = [gate for name, gate in held if name == queue]
        waiters = tickets.filter(gate__in=gates, state=Ticket.State.WAITING)
        is_leased_from = jobs.filter(queue=queue, state=State.LEASED).exists()
        if not is_leased_from and waiters.filter(Exists(job.exclude(queue__in=queues))).exists():
            controls.change(alias, [QUEUE_PREFIX + queue], paused_until=Ahead(SET_ASIDE_FOR))
            controls.queue_paused(alias, queue)
            logger.warning(
                "No worker serves queue %s, so its jobs give their slots at %s to other queues. "
                "Start a worker for it.",
                *(queue, min(gates)),
                extra={"queue": queue},
            )


def _set_aside(alias: str) -> Iterable[str]:
    gates = controls.paused_gates(alias)
    return [gate.removeprefix(QUEUE_PREFIX) for gate in gates if gate.startswith(QUEUE_PREFIX)]
