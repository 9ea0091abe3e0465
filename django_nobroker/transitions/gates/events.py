"""Reports a change to a gated job to the next round, in the transaction that makes the change.

An event also preserves what the change erases: how a deleted job ended, and until when the handler
of a cancelled job may still be running.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any

from django.db import connections

from ... import sql
from ...clock import Now
from ...models import BLOCKED_OFFSET, FENCE_LIMIT, SETTLED, Job, State, Ticket
from ...values.arguments import CENTURY, EARLIEST
from ..moves import ENDINGS, RELEASE, RESCHEDULE, SNOOZE, Outcome
from ..notifications import announce

# The `gated` column of some jobs, by id.
Gated = dict[int, bool | None]
# Longer delays are shortened to this, so that a blocked time stays before the year 10000.
MAX_DELAY = 5 * CENTURY


def blocked_delay(seconds: float) -> float:
    """Return the delay that blocks a job which is due in `seconds`."""
    return min(seconds, MAX_DELAY) + BLOCKED_OFFSET.total_seconds()


def blocked_time(due: datetime) -> datetime:
    """Return the `available_at` that blocks a job which is due at this time."""
    return EARLIEST + min(due - EARLIEST, timedelta(seconds=MAX_DELAY)) + BLOCKED_OFFSET


def load_slots(alias: str, jobs: Iterable[Job]) -> None:
    """Set `slot_tickets` on the gated jobs that don't have it yet, with one query."""
    if not (missing := [job for job in jobs if job.gated and job.slot_tickets is None]):
        return
    tickets = Ticket.objects.using(alias).filter(
        job__in=[job.id for job in missing], kind__in=Ticket.PER_ATTEMPT
    )
    found = defaultdict(list)
    for ticket in sorted(tickets.defer("result"), key=lambda ticket: ticket.id):
        if ticket.is_slot:
            found[ticket.job].append(ticket)
    for job in missing:
        job.slot_tickets = found[job.id]


def _needing_slots(alias: str, outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Return the outcomes after which a job has to wait for its limits and rates again."""
    move = outcomes[0].move
    if move is RELEASE:
        # It keeps the slot of its rate, unless a round has already counted that as used.
        tickets = Ticket.objects.using(alias).filter(
            job__in=[each.job.id for each in outcomes], kind=Ticket.Kind.RATE
        )
        spent = set(tickets.exclude(state=Ticket.State.HOLDING).values_list("job", flat=True))
        return [each for each in outcomes if each.job.id in spent]
    # Each attempt counts towards a rate. A job that snoozes also makes room at its limits.
    kinds = Ticket.PER_ATTEMPT if move is SNOOZE else [Ticket.Kind.RATE]
    return [
        each
        for each in outcomes
        if move.name not in ENDINGS
        and any(one.kind in kinds for one in each.job.slot_tickets or ())
    ]


def settled(alias: str, outcomes: Sequence[Outcome]) -> None:
    """Report outcomes of gated jobs, all with the same move, that have just been applied."""
    move, connection = outcomes[0].move, connections[alias]
    load_slots(alias, [each.job for each in outcomes])
    rows = [
        (job.id, (job.lease_fence + 1) % FENCE_LIMIT, blocked_delay(each.values.get("delay", 0)))
        for each in _needing_slots(alias, outcomes)
        for job in [each.job]
    ]
    if rows:
        # No claim may see these jobs before a round has.
        sql.dialect(connection).move(connection, RESCHEDULE, rows)
    state = Ticket.State(ENDINGS.get(move.name, Ticket.State.PENDING))
    sql.insert_events(connection, [each.job.id for each in outcomes], state)
    results = {
        each.job.id: each.values["result"]
        for each in outcomes
        if each.forget and each.values["result"] not in (None, "null")
    }
    # These jobs are about to be deleted, before a round can copy their results.
    for pk in _with_tickets(alias, results, [Ticket.Kind.MEMBER]) if results else ():
        _event(pk, state, result=results[pk]).save(using=alias)
    announce(connection, {each.job.queue for each in outcomes})


def operate(alias: str, gated: Gated, change: Callable[[list[int]], int], locked: list[int]) -> int:
    """Return `change(locked)`, a cancel, requeue, edit or delete, which then bypasses no gate."""
    if not (ids := [pk for pk in locked if gated[pk]]):
        return change(locked)
    connection = connections[alias]
    dialect, jobs = sql.dialect(connection), Job.objects.using(alias).all()
    if dialect.has_single_writer:
        # SQLite may refuse a transaction that reads before it writes.
        dialect.update(jobs, ids, {"gated": True})
    columns = ("queue", "state", "fence", "gated", "available_at", "lease_expires_at")
    before = list(dialect.with_ids(jobs, ids).only(*columns))
    count = change(locked)
    after: Any = dialect.with_ids(jobs, ids).only(*columns).annotate(now=Now()).in_bulk()
    with_gates = _with_tickets(alias, ids, Ticket.STAGES)
    events, rows = [], []
    for old in before:
        new = after.get(old.id)
        if new is None:
            state = Ticket.State.DONE if old.state == State.DONE else Ticket.State.CANCELLED
            events.append(_event(old.id, state, deadline=old.lease_expires_at))
            continue
        revoked = old.lease_expires_at if new.state != State.LEASED else None
        state = new.state if new.state in SETTLED else Ticket.State.PENDING
        events.append(_event(old.id, state, deadline=revoked))
        was_admitted = old.state == State.READY and not old.is_blocked
        park = new.state == State.READY and new.id in with_gates and not was_admitted
        if park != (new.due_at != new.available_at):
            delay = (new.due_at - new.now).total_seconds()
            rows.append((new.id, new.fence, blocked_delay(delay) if park else delay))
    dialect.move(connection, RESCHEDULE, rows)
    Ticket.objects.using(alias).bulk_create(events)
    announce(connection, {job.queue for job in before})
    return count


def _event(job: int, state: str, **values: Any) -> Ticket:
    return Ticket(job=job, kind=Ticket.Kind.EVENT, state=state, check_at=Now(), **values)


def _with_tickets(alias: str, ids: Collection[int], kinds: Collection[str]) -> set[int]:
    tickets = Ticket.objects.using(alias).filter(job__in=ids, kind__in=kinds)
    return set(tickets.values_list("job", flat=True))
