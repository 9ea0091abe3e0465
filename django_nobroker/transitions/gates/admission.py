"""A round: one transaction that corrects tickets and admits the jobs whose turn has come.

Only one round runs at a time, and it waits for no row lock. If it is killed, it rolls back and
the next one does the same work.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from datetime import datetime
from itertools import chain, product

from django.db import connections
from django.db.models import Count

from ... import sql
from ...clock import Now
from ...exceptions import DependencyCancelled, JobMerged
from ...models import GateLock, State, Ticket
from ...sql import Line
from .changes import Changes, Entry
from .tracking import HOLDING, IDLE, WAITING, Kind, Tracker

# About how many jobs a round handles in each of its steps.
ROUND_SIZE = 500
PENDING, DEAD, CANCELLED = Ticket.State.PENDING, Ticket.State.DEAD, Ticket.State.CANCELLED
Waiter = tuple[Entry, Ticket]


def run_round(alias: str, ids: Collection[int] = ()) -> bool:
    """Run a round that also looks at these jobs; return False if another one is running."""
    connection = connections[alias]
    with sql.dialect(connection).short_transaction(connection):
        now = _lock(alias)
        if now is not None:
            AdmissionRound(Changes(alias, now)).run(ids)
    return now is not None


def _lock(alias: str) -> datetime | None:
    """Take the lock and return the database's time, or None if it is taken."""
    locks, features = GateLock.objects.using(alias), connections[alias].features
    if not features.has_select_for_update:
        locks.update(id=1)
    locked = locks.select_for_update(skip_locked=features.has_select_for_update_skip_locked)
    now: datetime | None = locked.values_list(Now(), flat=True).first()
    if now is None and locks.get_or_create(id=1)[1]:
        return _lock(alias)
    return now


class AdmissionRound:
    """Applies the rule of each gate that has changed."""

    def __init__(self, changes: Changes) -> None:
        self.changes = changes
        self.tracker = Tracker(changes)

    def run(self, ids: Collection[int]) -> None:
        """Look at the tickets that are due and at these jobs, then at their gates."""
        changes = self.changes
        due = changes.tickets.filter(check_at__lte=changes.now).order_by("check_at", "id")
        checks = dict(due.values_list("pk", "job")[:ROUND_SIZE])
        if timers := [pk for pk, job in checks.items() if job is None]:
            for ticket in changes.tickets.filter(pk__in=timers):
                changes.touch(ticket)
                changes.delete(ticket)
        self.tracker.load([*ids, *filter(None, checks.values())])
        self._open(self._open_dependencies, Kind.MEMBER, *Ticket.DEPENDENT)
        self._open(self._open_unique, Kind.UNIQUE)
        for kind in (Kind.ORDERED, *Ticket.PER_ATTEMPT):
            self._open(self._open_slots, kind)
        self._delete_outdated()
        for ticket in changes.touched.values():
            changes.touch_at(ticket, changes.now)
        changes.flush()

    def _open(self, rule: Callable[[list[Ticket], int], None], *kinds: str) -> None:
        """Apply a rule to the touched gates of some kinds, which share the size of the round."""
        touched = self.changes.touched
        gates = [ticket for ticket in touched.values() if ticket.kind in kinds]
        for ticket in gates:
            del touched[ticket.gate]
        if gates:
            self.changes.flush()
            rule(gates, max(ROUND_SIZE // len(gates), 3))

    def _waiters(self, lines: list[Line]) -> dict[Line, list[Waiter]]:
        """Return the jobs that still wait in each line. Nobody overtakes a locked job."""
        found = self.changes.read_lines(lines)
        self.tracker.load(chain(*found.values()))
        waiters: dict[Line, list[Waiter]] = {}
        for line, ids in found.items():
            for entry in map(self.tracker.entries.__getitem__, ids):
                if entry.is_busy:
                    break
                ticket = entry.next_ticket()
                if ticket and (ticket.gate, ticket.kind, ticket.state) == line[:3]:
                    waiters.setdefault(line, []).append((entry, ticket))
        return waiters

    # Limits, rates and order

    def _open_slots(self, gates: list[Ticket], share: int) -> None:
        """Let the first waiter pass while its gate has fewer holders than slots."""
        names = [ticket.gate for ticket in gates]
        holders = self.changes.tickets.filter(gate__in=names, state__in=[HOLDING, DEAD])
        used = dict.fromkeys(names, 0) | dict(holders.values_list("gate").annotate(Count("pk")))
        # At least one: the first waiter may have been enqueued with a higher limit.
        lines = [
            Line(one.gate, one.kind, WAITING, min(max(one.slots - used[one.gate], 1), share))
            for one in gates
        ]
        for line, waiters in self._waiters(lines).items():
            for entry, ticket in waiters:
                if used[line.gate] >= ticket.slots:
                    break
                used[line.gate] += 1
                self.tracker.let_pass(entry, ticket)
            if len(waiters) == line.length and used[line.gate] < ticket.slots:
                self.changes.touch(ticket)

    # Dependencies

    def _open_dependencies(self, gates: list[Ticket], share: int) -> None:
        """Let dependants pass once their members have ended, or cancel them."""
        # Waiters before members: a batch that commits in between must not appear to be empty.
        lines = [Line(one.gate, kind, WAITING) for one, kind in product(gates, Ticket.DEPENDENT)]
        decided = self._decide(self.changes.read_lines(lines))
        found = self._waiters([line._replace(length=share) for line in decided])
        for line, cancelled in self._decide(found).items():
            for entry, ticket in found[line]:
                if cancelled:
                    reason = f"it depended on job {cancelled}, which was cancelled or deleted"
                    self.tracker.cancel(entry, DependencyCancelled(reason))
                else:
                    self.tracker.let_pass(entry, ticket)
            if len(found[line]) == line.length:
                self.changes.touch(ticket)

    def _decide(self, lines: Collection[Line]) -> dict[Line, int | None]:
        """Return the lines whose wait is over, with the cancelled member if that is why."""
        first = self._first(
            {line.gate for line in lines}, [Kind.MEMBER], [PENDING, DEAD, CANCELLED]
        )
        decided: dict[Line, int | None] = {}
        for line in lines:
            members = first.get(line.gate, {})
            if line.kind == Kind.AFTER and CANCELLED in members:
                decided[line] = members[CANCELLED]
            elif not members or (line.kind == Kind.AFTER_ENDED and PENDING not in members):
                decided[line] = None
        return decided

    def _first(
        self, gates: Iterable[str], kinds: Iterable[str], states: Iterable[str]
    ) -> dict[str, dict[str, int]]:
        """Return the first job in each of these states, by gate and state."""
        first: dict[str, dict[str, int]] = {}
        lines = [Line(*line) for line in product(gates, kinds, states)]
        for line, [job] in self.changes.read_lines(lines).items():
            first.setdefault(line.gate, {})[line.state] = job
        return first

    def _delete_outdated(self) -> None:
        """Delete the tickets of pruned members, unless their batch or a dependant is unfinished."""
        gates = {ticket.gate for ticket in self.tracker.outdated}
        needed = self._first(gates, [Kind.MEMBER], [PENDING, DEAD])
        needed |= self._first(gates, Ticket.DEPENDENT, [IDLE, WAITING, Ticket.State.PASSED])
        for ticket in self.tracker.outdated:
            if ticket.gate not in needed:
                self.changes.delete(ticket)

    # Uniqueness

    def _open_unique(self, gates: list[Ticket], share: int) -> None:
        """Merge duplicates, and let the survivor pass once the key is free."""
        found = self._waiters([Line(one.gate, one.kind, WAITING, share) for one in gates])
        # Holders after waiters: one that hasn't started by now will see what they have committed.
        holders = self._first({line.gate for line in found}, [Kind.UNIQUE], [HOLDING])
        self.tracker.load(first[HOLDING] for first in holders.values())
        for line, waiters in found.items():
            holder = holders.get(line.gate, {}).get(HOLDING)
            left = self._merge(waiters, self.tracker.entries.get(holder or 0))
            may_have_more = len(left) < len(waiters) == line.length
            if not left or holder is not None or may_have_more:
                continue
            entry, ticket = left[0]
            if ticket.mode == Ticket.Mode.DEBOUNCE and entry.due_at > self.changes.now:
                self.tracker.remind(ticket, entry.due_at)
            else:
                self.tracker.let_pass(entry, ticket)

    def _merge(self, waiters: list[Waiter], holder: Entry | None) -> list[Waiter]:
        """Cancel the waiters that another job makes redundant; return the others."""
        # A requeued job may resume where it stopped, so it replaces no other job.
        fresh = [waiter for waiter in waiters if waiter[0].started_at is None]
        survivor: Waiter | None = None
        duplicates = []
        for entry, ticket in fresh:
            if cover := self._cover(entry, ticket, holder):
                self._merge_into(entry, cover)
            elif survivor is None:
                survivor = entry, ticket
            elif ticket.mode == Ticket.Mode.DEBOUNCE:
                duplicates.append(survivor[0])
                self._inherit_deadline(entry, ticket, survivor[1].deadline)
                survivor = entry, ticket
            else:
                duplicates.append(entry)
        if survivor is not None:
            for entry in duplicates:
                self._merge_into(entry, survivor[0])
        return [waiter for waiter in waiters if waiter[0].state == State.READY]

    def _cover(self, entry: Entry, ticket: Ticket, holder: Entry | None) -> Entry | None:
        """Return the admitted job that does the work of a waiter, if there is one."""
        if ticket.mode == Ticket.Mode.FINISHED:
            if holder and holder.state in (State.READY, State.LEASED):
                return holder
            last = self.tracker.finished.get(ticket.gate)
            if last and last.finished_at and entry.created_at < last.finished_at:
                return last
        elif ticket.mode == Ticket.Mode.STARTED and holder and not holder.is_busy:
            has_expired = holder.expires_at is not None and holder.expires_at <= self.changes.now
            if holder.state == State.READY and holder.started_at is None and not has_expired:
                return holder
        return None

    def _merge_into(self, duplicate: Entry, survivor: Entry) -> None:
        reason = JobMerged(f"job {survivor.id} has the same unique key and runs in its place")
        self.tracker.cancel(duplicate, reason, merged_into=survivor.id)

    def _inherit_deadline(self, entry: Entry, ticket: Ticket, deadline: datetime | None) -> None:
        if deadline is not None:
            self.changes.update(ticket, deadline=deadline)
            if deadline < entry.due_at:
                self.changes.reschedule(entry, deadline, park=True)
