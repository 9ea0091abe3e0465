"""The jobs and tickets that a round works on: read in bulk, changed in memory, written in bulk."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django.db import connections
from django.db.models import OuterRef, Q, Subquery

from ... import sql
from ...models import BLOCKED_OFFSET, BLOCKED_TIME, UNFINISHED, Job, State, Ticket
from ...values.failures import Failure
from .. import endings
from ..moves import DROP, RESCHEDULE
from ..notifications import announce
from .events import blocked_delay, blocked_time

COLUMNS = (
    *("id", "queue", "state", "fence", "gated", "merged_into", "available_at"),
    *("created_at", "expires_at", "started_at", "leased_at", "finished_at"),
)
# A round reads about this many member tickets at most.
MAX_MEMBERS = 1000
# The result of a ticket's job, copied without passing through Python.
JOB_RESULT = Subquery(Job.objects.filter(pk=OuterRef("job")).values("result"))


@dataclass(slots=True, eq=False)
class Entry:
    """The COLUMNS of a job, and its tickets."""

    id: int
    queue: str = ""
    # None if the job has been deleted.
    state: str | None = None
    fence: int = 0
    gated: bool | None = None
    merged_into: int | None = None
    available_at: datetime = BLOCKED_TIME
    created_at: datetime = BLOCKED_TIME
    expires_at: datetime | None = None
    started_at: datetime | None = None
    leased_at: datetime | None = None
    finished_at: datetime | None = None
    # Whether another transaction has locked the row, so that this round must not change it.
    is_busy: bool = False
    # In the order in which they were issued, which is the order in which the job passes them.
    tickets: list[Ticket] = field(default_factory=list)

    @property
    def is_blocked_time(self) -> bool:
        """Whether claims can't reach the job."""
        return self.available_at >= BLOCKED_TIME

    @property
    def due_at(self) -> datetime:
        """When the job is due, gates aside."""
        return self.available_at - BLOCKED_OFFSET if self.is_blocked_time else self.available_at

    @property
    def member_state(self) -> str | None:
        """The state that its member tickets should have; None if it was deleted or merged."""
        if self.state == State.CANCELLED and self.merged_into:
            return None
        return Ticket.State.PENDING if self.state in UNFINISHED else self.state

    def of_kind(self, *kinds: str) -> list[Ticket]:
        """Return its tickets of these kinds."""
        return [ticket for ticket in self.tickets if ticket.kind in kinds]

    def next_ticket(self) -> Ticket | None:
        """Return the ticket for the first gate that the job hasn't passed."""
        passed = (Ticket.State.HOLDING, Ticket.State.PASSED)
        return next((one for one in self.of_kind(*Ticket.STAGES) if one.state not in passed), None)


class Changes:
    """The unit of work of one round."""

    def __init__(self, alias: str, now: datetime) -> None:
        self.alias = alias
        self.now = now
        self.connection = connections[alias]
        self.dialect = sql.dialect(self.connection)
        self.jobs = Job.objects.using(alias).all()
        self.tickets = Ticket.objects.using(alias).all()
        # The gates that may now let a job through, each with any one of its tickets.
        self.touched: dict[str, Ticket] = {}
        # Whether some member tickets were left for the next round.
        self.is_partial = False
        self._reset()

    def _reset(self) -> None:
        self._created: list[Ticket] = []
        self._updated: dict[int, dict[str, Any]] = defaultdict(dict)
        self._deleted: set[int] = set()
        self._marked: list[int] = []
        self._rescheduled: dict[Entry, float] = {}
        self._dropped: list[sql.Row] = []

    def read(self, ids: Collection[int]) -> dict[int, Entry]:
        """Lock and read jobs. Tickets come last, so that no event for these rows is missed."""
        if not ids:
            return {}
        locked = self.dialect.lock_jobs(self.connection, ids, skip_locked=True)
        has_locks = self.connection.features.has_select_for_update
        entries = {pk: Entry(pk) for pk in sorted(ids)}
        for row in self.dialect.with_ids(self.jobs, list(ids)).values_list(*COLUMNS):
            entry = entries[row[0]] = Entry(*row)
            entry.is_busy = has_locks and entry.id not in locked
        for ticket in sorted(self._read_tickets(entries), key=lambda ticket: ticket.id):
            entries[ticket.job].tickets.append(ticket)
        return entries

    def _read_tickets(self, entries: dict[int, Entry]) -> list[Ticket]:
        tickets = self.tickets.filter(job__in=entries).defer("result")
        usual = MAX_MEMBERS + len(Ticket.Kind) * len(entries)
        if len(found := list(tickets[:usual])) < usual:
            return found
        # A parent has a ticket for each dependant. Take some of those that need a change.
        by_state = defaultdict(list)
        for entry in entries.values():
            by_state[entry.member_state].append(entry.id)
        stale = Q(check_at__lte=self.now)
        for state, ids in by_state.items():
            stale |= Q(~Q(state=state) if state else Q(check_at=None), job__in=ids)
        members = list(tickets.filter(stale, kind=Ticket.Kind.MEMBER)[:MAX_MEMBERS])
        self.is_partial |= len(members) == MAX_MEMBERS
        return [*tickets.exclude(kind=Ticket.Kind.MEMBER), *members]

    def read_lines(self, lines: Sequence[sql.Line]) -> dict[sql.Line, list[int]]:
        """Return the job ids in these lines, with all changes so far applied."""
        self.flush()
        return sql.read_lines(self.dialect, self.connection, lines)

    def touch(self, ticket: Ticket) -> None:
        """Have this round look at the gate of a ticket."""
        self.touched[ticket.gate] = ticket

    def touch_at(self, ticket: Ticket, when: Any, *, hold: bool = False) -> None:
        """Have a later round look at the gate of a ticket; `hold` reserves a slot until then."""
        state = Ticket.State.HOLDING if hold else Ticket.State.IDLE
        gate = {"gate": ticket.gate, "kind": ticket.kind, "slots": ticket.slots}
        self._created.append(Ticket(state=state, check_at=when, **gate))

    def update(self, ticket: Ticket, **values: Any) -> None:
        """Change a ticket."""
        for name, value in values.items():
            if vars(ticket).get(name) != value:
                setattr(ticket, name, value)
                self._updated[ticket.id][name] = value

    def delete(self, ticket: Ticket) -> None:
        """Delete a ticket."""
        self._deleted.add(ticket.id)

    def mark_gated(self, entry: Entry) -> None:
        """Have changes to a job reported from now on."""
        entry.gated = True
        self._marked.append(entry.id)

    def reschedule(self, entry: Entry, due: datetime, *, park: bool) -> None:
        """Set when a job is due, and park or admit it."""
        delay = max((due - self.now).total_seconds(), 0.0)
        entry.available_at = blocked_time(due) if park else due
        self._rescheduled[entry] = blocked_delay(delay) if park else delay

    def drop(self, entry: Entry, reason: Exception, merged_into: int | None) -> None:
        """Cancel a blocked job."""
        failure = Failure.of(reason)
        entry.state, entry.merged_into, entry.finished_at = State.CANCELLED, merged_into, self.now
        self._dropped.append(
            (entry.id, entry.fence, failure.error_class, failure.message, merged_into)
        )

    def flush(self) -> None:
        """Write the changes."""
        groups = defaultdict(list)
        for pk, values in self._updated.items():
            if pk not in self._deleted:
                groups[frozenset(values.items())].append(pk)
        for items, ids in groups.items():
            self.tickets.filter(pk__in=ids).update(**dict(items))
        if self._deleted:
            self.dialect.delete_rows(self.connection, Ticket, self._deleted)
        if self._created:
            self.tickets.bulk_create(self._created)
        if self._marked:
            self.dialect.update(self.jobs, self._marked, {"gated": True})
        if self._rescheduled:
            rows = [(entry.id, entry.fence, delay) for entry, delay in self._rescheduled.items()]
            self.dialect.move(self.connection, RESCHEDULE, rows)
            announce(
                self.connection, {one.queue for one in self._rescheduled if not one.is_blocked_time}
            )
        if self._dropped:
            dropped = self.dialect.move(self.connection, DROP, self._dropped)
            endings.ended(self.alias, State.CANCELLED, list(dropped))
        self._reset()
