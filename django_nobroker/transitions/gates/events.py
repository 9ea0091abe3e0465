"""Reports a change to a gated job to the next round, in the transaction that makes the change.

An event also preserves what the change erases: how a deleted job ended, and until when the handler
of a cancelled job may still be running.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from datetime import datetime, timedelta
from typing import Any

from django.db import connections

from ... import sql
from ...clock import Now
from ...models import BLOCKED_OFFSET, FENCE_LIMIT, SETTLED, Job, State, Ticket
from ...values.arguments import CENTURY, EARLIEST
from ..moves import ENDINGS, INTERRUPT, RELEASE, RESCHEDULE, RETRY, SNOOZE, Outcome
from ..notifications import announce

# The `gated` column of some jobs, by id.
Gated = dict[int, bool | None]
# Longer delays are shortened to this, so that a parked time stays before the year 10000.
MAX_DELAY = 5 * CENTURY


def blocked_delay(seconds: float) -> float:
    """Return the delay that parks a job which is due in `seconds`."""
    return min(seconds, MAX_DELAY) + BLOCKED_OFFSET.total_seconds()


def blocked_time(due: datetime) -> datetime:
    """Return the `available_at` that parks a job which is due at this time."""
    return EARLIEST + min(due - EARLIEST, timedelta(seconds=MAX_DELAY)) + BLOCKED_OFFSET


def settled(alias: str, outcomes: Sequence[Outcome]) -> None:
    """Report verdicts on gated jobs, all with the same move, that have just been applied."""
    move, connection = outcomes[0].move, connections[alias]
    if move is RELEASE:
        return
    if move in (RETRY, SNOOZE, INTERRUPT):
        # The next attempt needs a new slot of its rate, so no claim may see the job before.
        rated = _with_tickets(alias, [each.job.id for each in outcomes], [Ticket.Kind.RATE])
        rows = [
            (
                job.id,
                (job.lease_fence + 1) % FENCE_LIMIT,
                blocked_delay(each.values.get("delay", 0)),
            )
            for each in outcomes
            if (job := each.job).id in rated
        ]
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
