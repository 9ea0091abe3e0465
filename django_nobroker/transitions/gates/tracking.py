"""Keeps tickets in step with their jobs: takes and frees slots, and puts jobs in line.

Every rule derives a ticket from the current row of its job. So it doesn't matter who changed the
job, or how often since the last round.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta

from ... import conf
from ...clock import Ahead
from ...exceptions import JobExpired
from ...models import UNFINISHED, State, Ticket
from .changes import JOB_RESULT, Changes, Entry

Kind = Ticket.Kind
IDLE, WAITING, HOLDING = Ticket.State.IDLE, Ticket.State.WAITING, Ticket.State.HOLDING
# A job that is due within this time may hold slots: giving them up for less isn't worth it.
DUE_SOON = timedelta(seconds=0.5)
# When to return to a job that another transaction has locked.
RETRY_AFTER = timedelta(seconds=0.05)
# A worker starts a job within this time of claiming it, or gives it back.
START_DELAY = timedelta(seconds=1)
# How long the ticket of a member outlives its job, at least.
KEEP_MEMBERS = timedelta(days=1)


class Tracker:
    """The jobs that a round has loaded. Their tickets are always up to date, unless `is_busy`."""

    def __init__(self, changes: Changes) -> None:
        self.changes = changes
        self.now = changes.now
        self.entries: dict[int, Entry] = {}
        # The holders of Unique(until="finished") keys that this round found done, by gate.
        self.finished: dict[str, Entry] = {}
        # Members that have been kept for KEEP_MEMBERS.
        self.outdated: list[Ticket] = []

    def load(self, ids: Iterable[int]) -> None:
        """Read the jobs that aren't loaded yet, and correct their tickets."""
        entries = self.changes.read(set(ids) - self.entries.keys() - {0})
        self.entries |= entries
        for entry in entries.values():
            if not entry.is_busy:
                self._correct(entry)
                continue
            for ticket in entry.tickets:
                self.changes.update(ticket, check_at=self.now + RETRY_AFTER)
                if ticket.kind == Kind.MEMBER and entry.state in UNFINISHED:
                    # It may have been requeued: its dependants must not act on the old outcome.
                    self._set_state(ticket, Ticket.State.PENDING)

    def let_pass(self, entry: Entry, ticket: Ticket) -> None:
        """Move a job through a gate, to its next gate or into its lane."""
        self._take(ticket)
        self._advance(entry)

    def cancel(self, entry: Entry, reason: Exception, merged_into: int | None = None) -> None:
        """Cancel a blocked job."""
        self.changes.drop(entry, reason, merged_into)
        self._correct(entry)

    def remind(self, ticket: Ticket, when: datetime) -> None:
        """Have a round look at a ticket no later than `when`."""
        self.changes.update(ticket, check_at=min(when, ticket.check_at or when))

    def _correct(self, entry: Entry) -> None:
        events = entry.of_kind(Kind.EVENT)
        # The events of a job that has ended bring it up again until all its members are updated.
        if entry.state in UNFINISHED or not self.changes.is_partial:
            for event in events:
                self.changes.delete(event)
        for ticket in entry.of_kind(Kind.MEMBER):
            self._correct_member(entry, ticket, events)
        stages = entry.of_kind(*Ticket.STAGES)
        running_until = self._running_until(entry, events)
        for ticket in stages:
            is_due = self._is_due(ticket)
            if ticket.state == WAITING and (events or is_due or not entry.is_blocked_time):
                self.changes.touch(ticket)
            if is_due or entry.state != State.READY:
                self.changes.update(ticket, check_at=None)
            self._correct_stage(entry, ticket, running_until)
        if entry.state == State.READY and stages:
            has_returned = entry.is_blocked_time and entry.next_ticket() is None
            if has_returned or entry.due_at > self.now + DUE_SOON:
                for ticket in entry.of_kind(*Ticket.PER_ATTEMPT):
                    self._release(entry, ticket)
            self._advance(entry)

    def _correct_stage(self, entry: Entry, ticket: Ticket, running_until: datetime | None) -> None:
        is_head = ticket.kind == Kind.ORDERED and ticket.state in (HOLDING, Ticket.State.DEAD)
        if entry.state == State.LEASED:
            # Even if an older release has made it due past its gates: it runs, so it counts.
            self._take(ticket)
        elif entry.state == State.DEAD and is_head:
            self.changes.update(ticket, state=Ticket.State.DEAD)
        elif entry.state != State.READY or running_until:
            if entry.state == State.DONE and ticket.mode == Ticket.Mode.FINISHED:
                self.finished[ticket.gate] = entry
            self._release(entry, ticket, running_until)
            if entry.state in (State.DONE, None):
                self.changes.delete(ticket)
        elif is_head:
            self._take(ticket)

    def _advance(self, entry: Entry) -> None:
        """Put a ready job in line at its next gate, or admit it if there is none."""
        ticket = entry.next_ticket()
        if entry.is_blocked_time != (ticket is not None):
            self.changes.reschedule(entry, entry.due_at, park=ticket is not None)
        if ticket is None:
            return
        if entry.expires_at is not None and entry.started_at is None:
            if entry.expires_at <= self.now:
                self.cancel(entry, JobExpired("the job expired before it started"))
                return
            self.remind(ticket, entry.expires_at)
        if ticket.kind in Ticket.PER_ATTEMPT and entry.due_at > self.now + DUE_SOON:
            self.remind(ticket, entry.due_at)
        else:
            self._set_state(ticket, WAITING)

    def _take(self, ticket: Ticket) -> None:
        state = Ticket.State.PASSED if ticket.kind in Ticket.DEPENDENT else HOLDING
        self.changes.update(ticket, state=state, check_at=None)

    def _release(self, entry: Entry, ticket: Ticket, running_until: datetime | None = None) -> None:
        """Take a ticket out of line, and free its slot as soon as that is safe."""
        if ticket.state == HOLDING and ticket.kind == Kind.RATE:
            if entry.state == State.DONE and entry.leased_at and entry.finished_at:
                start = min(entry.finished_at, entry.leased_at + START_DELAY)
                self.changes.touch_at(ticket, start + timedelta(seconds=ticket.period), hold=True)
            elif entry.started_at or entry.state is None:
                self.changes.touch_at(ticket, Ahead(ticket.period), hold=True)
        elif ticket.state == HOLDING and running_until:
            self.changes.touch_at(ticket, running_until, hold=True)
        if ticket.state != Ticket.State.PASSED:
            self._set_state(ticket, IDLE)

    def _running_until(self, entry: Entry, events: list[Ticket]) -> datetime | None:
        """Return when the lease would have ended if the job was cancelled while it ran."""
        ends = [event.deadline for event in events if event.deadline]
        if not ends and entry.state == State.CANCELLED and entry.leased_at and entry.finished_at:
            timeout = conf.current().options(entry.queue).visibility_timeout
            ends = [entry.finished_at + timedelta(seconds=timeout)]
        return max(ends, default=None)

    def _correct_member(self, entry: Entry, ticket: Ticket, events: list[Ticket]) -> None:
        if entry.state is None:
            self._correct_orphan(ticket, events)
            return
        if entry.member_state is None:
            self.changes.update(ticket, job=entry.merged_into, check_at=self.now)
            return
        if entry.state == State.DONE:
            self.changes.update(ticket, result=JOB_RESULT)
        elif not entry.gated and not entry.is_blocked_time:
            self.changes.mark_gated(entry)
        self.changes.update(ticket, check_at=None)
        self._set_state(ticket, entry.member_state)

    def _correct_orphan(self, ticket: Ticket, events: list[Ticket]) -> None:
        """Record how a member has ended whose job is deleted."""
        last = events[-1] if events else ticket
        if ticket.state != last.state == Ticket.State.DONE:
            self.changes.update(ticket, result=last.result)
            self._set_state(ticket, Ticket.State.DONE)
        elif ticket.state in (Ticket.State.PENDING, Ticket.State.DEAD):
            is_done = last.state == Ticket.State.PENDING and ticket.mode == Ticket.Mode.ASSUME_DONE
            self._set_state(ticket, Ticket.State.DONE if is_done else Ticket.State.CANCELLED)
        elif self._is_due(ticket):
            self.outdated.append(ticket)
        self.changes.update(ticket, check_at=self.now + KEEP_MEMBERS)

    def _set_state(self, ticket: Ticket, state: str) -> None:
        if ticket.state != state:
            self.changes.update(ticket, state=state)
            self.changes.touch(ticket)

    def _is_due(self, ticket: Ticket) -> bool:
        return ticket.check_at is not None and ticket.check_at <= self.now
