"""Counts the start of a job with a rate when it is suspended in `job.each()`.

Such a job keeps the slots of its rates, so that it can continue without waiting. The start that it
has already made must count too, so a reservation takes one more slot for the rate's period.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ...db.clock import Ahead
from ...models import FENCE_LIMIT, Job, Ticket
from .reservations import lease_name


def count_start(alias: str, jobs: Iterable[Job]) -> None:
    """Reserve one slot at each rate of these jobs, which have just been suspended."""
    Ticket.objects.using(alias).bulk_create(
        Ticket(
            gate=ticket.gate,
            kind=ticket.kind,
            slots=ticket.slots,
            period=ticket.period,
            state=Ticket.State.HOLDING,
            check_at=Ahead(ticket.period),
            held_for=lease_name(job.id, (job.lease_fence + 1) % FENCE_LIMIT),
        )
        for job in jobs
        for ticket in job.slot_tickets or ()
        if ticket.kind == Ticket.Kind.RATE
    )


def suspended(alias: str, gates: Iterable[str], fences: Mapping[int, int]) -> set[int]:
    """Return the jobs for which `count_start` has reserved a slot at one of these gates.

    `fences` maps the id of each job to check to the fence of its lease.
    """
    names = {lease_name(pk, fence): pk for pk, fence in fences.items()}
    held = Ticket.objects.using(alias).filter(gate__in=gates, state=Ticket.State.HOLDING, job=None)
    found = held.filter(held_for__in=names).values_list("held_for", flat=True)
    return {names[str(name)] for name in found}
