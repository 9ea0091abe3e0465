"""Limits and rates: a job takes the slots of all its keys at once, or none.

Until then it waits in the line of one gate that is full, and holds nothing that another job could
use. Lines are ordered by priority, then by when each job reached the gate. An admitted job gives
its slots to one of a higher priority, until it is leased.

A job with several keys first needs a *turn*, which it shares with the jobs that have the same keys.
Only a few of them have one at a time. So a customer's backlog waits for turns, and not in the line
of a shared key, where it would be ahead of everybody else. With more keys, a job also needs a turn
for each key together with the more widely shared ones. All jobs take their turns in the same order,
so turns cannot deadlock.

Two full gates may never have a free slot at the same moment. So a job that has lost a slot while it
waited for another keeps that slot the next time, unless that could close a cycle.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from django.db.models import Exists, OuterRef

from ... import sql
from ...models import Job, State, Ticket
from ...models.tickets import NOT_REACHED, QUEUE_PREFIX, TURN_PREFIX
from ...sql import Line
from .capacities import Capacities
from .changes import Changes, Entry
from .keys import turn_gates, turns_for

if TYPE_CHECKING:
    from .tracking import Tracker

IDLE, WAITING, HOLDING = Ticket.State.IDLE, Ticket.State.WAITING, Ticket.State.HOLDING
OVERTAKEN = Ticket.Mode.OVERTAKEN
# At most this many jobs with the same keys have a turn, and no more than can run at once.
MAX_TURNS = 16
# A job that is due within this time may hold slots: giving them up for less isn't worth it.
DUE_SOON = timedelta(seconds=0.5)
# A worker starts a job within this time of claiming it, or gives it back.
START_DELAY = timedelta(seconds=1)
# How often a round checks that a blocked job may still keep a slot.
KEEP_FOR = timedelta(seconds=1)
RECHECK_AFTER = timedelta(seconds=10)


def path_of(entry: Entry) -> list[Ticket]:
    """Return the slots of a job, each preceded by its turns."""
    path = entry.slots
    tickets = [ticket for ticket in entry.tickets if ticket.gate.startswith(TURN_PREFIX)]
    for inserted, (turn, ticket) in enumerate(zip(turns_for(len(path)), tickets, strict=False)):
        path.insert(turn.before + inserted, ticket)
    return path


class Slots:
    """Derives the tickets for a job's limits and rates from its row."""

    def __init__(self, changes: Changes, capacities: Capacities) -> None:
        self.changes = changes
        self.capacities = capacities
        self.now = changes.now

    def correct_running(self, entry: Entry, start_delay: float | None) -> None:
        """Count a leased job, even if it has bypassed its gates. A rate counts only its start."""
        self._set_helpers(entry, [])
        for ticket in entry.slots:
            until = None
            if ticket.kind == Ticket.Kind.RATE:
                if start_delay is not None and entry.leased_at is not None:
                    started_at = entry.leased_at + timedelta(seconds=start_delay)
                    self.changes.update(ticket, deadline=started_at)
                until = self._start(entry, ticket) + self.capacities.period(ticket)
            if until is None or until > self.now:
                self.changes.update(ticket, state=HOLDING, check_at=until, mode="")
            else:
                self.changes.set_state(ticket, IDLE)
                self.changes.update(ticket, check_at=None)

    def correct_ready(self, entry: Entry) -> None:
        """Leave an admitted job its slots if it can use them, and free those of any other."""
        slots = entry.slots
        has_all = all(ticket.state == HOLDING for ticket in slots)
        is_due = entry.due_at <= self.now + DUE_SOON
        if has_all and is_due and not entry.is_blocked and entry.next_ticket() is None:
            if self.is_paused(entry):
                self.recall(entry)
            elif entry.of_kind(Ticket.Kind.EVENT):
                # The job is waiting again with its slots, and a key's count may have been lowered.
                for ticket in slots:
                    self.changes.touch(ticket)
        elif has_all or not is_due or not entry.is_blocked:
            self.release(entry)
        else:
            for ticket in slots:
                if ticket.state == HOLDING:
                    self._correct_kept(entry, ticket)

    def _correct_kept(self, entry: Entry, ticket: Ticket) -> None:
        """Free a slot that a blocked job holds, unless it may keep it."""
        if ticket.mode != OVERTAKEN:
            self._free(entry, ticket)
            self.changes.update(ticket, reached_at=NOT_REACHED, due_at=None)
            for other in entry.slots:
                self.changes.touch(other)
        elif self.is_paused(entry):
            self.changes.set_state(ticket, IDLE)
        else:
            self.changes.remind(ticket, self.now + KEEP_FOR)

    def is_paused(self, entry: Entry) -> bool:
        """Return whether the queue of a job, or one of its keys, is paused."""
        capacities = self.capacities
        return entry.queue in capacities.paused_queues or any(
            map(capacities.is_paused, entry.slots)
        )

    def admit(self, entry: Entry) -> None:
        """Make a job ready that has all its slots, behind the others in its queue."""
        self._set_helpers(entry, [])
        available_at = max(entry.due_at, self.now)
        self.changes.update(entry.slots[0], due_at=entry.due_at, reached_at=available_at)
        self.changes.reschedule(entry, available_at, block=False)

    def recall(self, entry: Entry) -> None:
        """Block an admitted job again that hasn't used its slots, and give it its place back."""
        due = entry.slots[0].blocked_since(entry.available_at) or entry.due_at
        self.release(entry, is_unused=True)
        self.changes.reschedule(entry, due, block=True)
        self.line_up(entry)
        for ticket in entry.of_kind(Ticket.Kind.UNIQUE):
            self.changes.touch(ticket)
        turn, *rest = path_of(entry)
        if rest and turn.state == WAITING:
            # The job has had its turn, even if others have taken all turns since.
            self.changes.update(turn, state=HOLDING)
            for ticket in rest:
                self.changes.update(ticket, reached_at=turn.reached_at)
            self.wait_at(entry, rest[0], turn.reached_at)

    def release(
        self, entry: Entry, running_until: datetime | None = None, *, is_unused: bool = False
    ) -> None:
        """Take a job out of all lines, and free its slots as soon as that is safe."""
        self._set_helpers(entry, [])
        for ticket in entry.slots:
            if ticket.state == HOLDING and not is_unused:
                self._free(entry, ticket, running_until)
            self.changes.set_state(ticket, IDLE)
            self.changes.update(ticket, reached_at=NOT_REACHED, mode="", due_at=None, deadline=None)

    def line_up(self, entry: Entry) -> None:
        """Make sure that a blocked job which is due waits in exactly one line."""
        if entry.queue in self.capacities.paused_queues:
            [ticket] = self._set_helpers(entry, [f"{QUEUE_PREFIX}{entry.queue}"])
            for slot in entry.slots:
                self.changes.set_state(slot, IDLE)
            self.wait_at(entry, ticket, self._arrival(entry))
            return
        gates = turn_gates(entry.queue, entry.priority, [one.gate for one in entry.slots])
        turns = self._set_helpers(entry, gates)
        counts = [self.capacities.count(one) for one in entry.slots]
        for ticket, turn in zip(turns, turns_for(len(counts)), strict=True):
            self.changes.update(ticket, slots=min(counts[index] for index in turn.slots))
        path = path_of(entry)
        waiting = [index for index, ticket in enumerate(path) if ticket.state == WAITING]
        if len(waiting) == 1 and all(
            (turn.state == HOLDING) == (path.index(turn) < waiting[0]) for turn in turns
        ):
            if path[waiting[0]].rank != -entry.priority:
                self.changes.update(path[waiting[0]], rank=-entry.priority)
                self.changes.touch(path[waiting[0]])
            self.recheck(entry, path[waiting[0]])
            return
        for ticket in path[1:]:
            self.changes.set_state(ticket, IDLE)
        self.wait_at(entry, path[0], self._arrival(entry))

    def recheck(self, entry: Entry, ticket: Ticket) -> None:
        """Have rounds return, ever more rarely, to a job that waits beyond its first slot.

        A round of the previous release sends such a job back to that slot, and then forgets to
        look at this gate again.
        """
        if ticket.is_slot and ticket is not entry.slots[0] and ticket.check_at is None:
            waited = self.now - ticket.reached_at if ticket.has_reached else RECHECK_AFTER
            self.changes.remind(ticket, self.now + max(waited, RECHECK_AFTER))

    def wait_at(self, entry: Entry, ticket: Ticket, arrival: datetime) -> None:
        """Put a job in a line, at its old place if it has been there before."""
        if ticket.state != WAITING and not ticket.has_reached:
            self.changes.update(ticket, reached_at=arrival)
        self.changes.update(ticket, rank=-entry.priority)
        self.changes.set_state(ticket, WAITING)

    def _arrival(self, entry: Entry) -> datetime:
        """Return when a job has reached its first limit or rate."""
        if any(one.gate in self.changes.vacated for one in entry.of_kind(*Ticket.PER_JOB)):
            return self.now
        return max(entry.due_at, entry.created_at)

    def _set_helpers(self, entry: Entry, gates: list[str]) -> list[Ticket]:
        """Give a job tickets for exactly these turns, or for its paused queue; return them."""
        helpers = [one for one in entry.of_kind(Ticket.Kind.LIMIT) if not one.is_slot]
        if [one.gate for one in helpers] == gates:
            return helpers
        for ticket in helpers:
            self.changes.set_state(ticket, IDLE)
            self.changes.delete(ticket)
            entry.tickets.remove(ticket)
        slots = min(ticket.slots for ticket in entry.slots)
        helpers = [
            Ticket(job=entry.id, gate=gate, kind=Ticket.Kind.LIMIT, state=IDLE, slots=slots)
            for gate in gates
        ]
        for ticket in helpers:
            self.changes.create(ticket)
        entry.tickets += helpers
        if any(gate.startswith(TURN_PREFIX) for gate in gates):
            # The previous release takes tickets by id, and could deadlock if turns came last.
            for ticket in entry.slots:
                self.changes.reissue(ticket)
        return helpers

    def _free(self, entry: Entry, ticket: Ticket, running_until: datetime | None = None) -> None:
        """Free a slot, but reserve that of a rate for a period if the job has started."""
        if ticket.kind == Ticket.Kind.RATE:
            is_kept = ticket.mode == OVERTAKEN and any(one.state != HOLDING for one in entry.slots)
            if not is_kept:
                self._reserve_start(entry, ticket)
        elif running_until is not None and running_until > self.now:
            self.changes.touch_at(ticket, running_until, hold=True)
        self.changes.set_state(ticket, IDLE)

    def _reserve_start(self, entry: Entry, ticket: Ticket) -> None:
        events = entry.of_kind(Ticket.Kind.EVENT)
        if entry.state == State.DONE and entry.leased_at and entry.finished_at:
            start = min(entry.finished_at, self._start(entry, ticket))
        elif entry.state is None and events and not any(map(_ends_attempt, events)):
            return
        elif entry.state is None or entry.started_at:
            # The row no longer says when the attempt began, but it has ended since.
            start = max(event.check_at for event in events) if events else self.changes.clock()
        else:
            return
        period = self.capacities.period(ticket)
        self.changes.update(ticket, period=period.total_seconds())
        self.changes.touch_at(ticket, start + period, hold=True)

    def _start(self, entry: Entry, ticket: Ticket) -> datetime:
        """Return the latest time at which the current attempt of a job can have started."""
        leased_at = entry.leased_at or self.now
        is_known = ticket.deadline is not None and ticket.deadline >= leased_at
        start: datetime = ticket.deadline if is_known else leased_at + START_DELAY
        return start


def _is_admitted(entry: Entry) -> bool:
    """Return whether a job only waits for a worker, and this round may block it again."""
    return entry.state == State.READY and not (entry.is_busy or entry.is_blocked)


def _ends_attempt(event: Ticket) -> bool:
    """Return False for the event of a job that was cancelled or deleted while it waited."""
    return event.state != Ticket.State.CANCELLED or event.deadline is not None


class SlotPass:
    """One pass over some gates: their first waiters try to start, in order of priority and age."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.changes = tracker.changes
        self.capacities = tracker.capacities
        # By gate: the slots in use, and how many of them blocked jobs keep.
        self.used: Counter[str] = Counter()
        self.kept: Counter[str] = Counter()
        self.counted: set[str] = set()
        # By gate: the lowest priority among the jobs that held a slot when it was counted.
        self.lowest: dict[str, int] = {}
        # The gates with more waiters than were read, and how far each line was read.
        self.unread: dict[str, tuple[int, datetime]] = {}
        # The gates at which this pass has left a job waiting.
        self.refused: set[str] = set()
        # The gates at which it has admitted a job or handed out a turn.
        self.served: set[str] = set()
        self.heap: list[tuple[int, datetime, int]] = []

    def run(self, gates: list[Ticket], share: int, clogged: set[str]) -> None:
        """Admit jobs at these gates, reading up to `share` waiters of each.

        Only as many are read as there are free slots, unless the gate is `clogged`: its first
        waiters were of no use in an earlier pass. This pass adds to that set.
        """
        self.capacities.load(gates)
        self._count(gates)
        self._recall([gate for gate in gates if gate.is_slot and self._is_overbooked(gate)])
        lines = {}
        for gate in gates:
            if (free := self._free(gate)) > 0:
                length = share if gate.gate in clogged else min(free, share)
                lines[Line(gate.gate, gate.kind, WAITING, length, by_rank=True)] = gate
        found = self.changes.read_lines(list(lines))
        self.tracker.load(pk for ids in found.values() for pk in ids)
        if self.changes.vacated & self.changes.touched.keys() & self.counted:
            # Loading the jobs has freed slots, so count them again.
            self.counted.clear()
        waiters = [entry for line, ids in found.items() for entry in self._enter(line, ids)]
        self._count(ticket for entry in waiters for ticket in path_of(entry))
        heapq.heapify(self.heap)
        while self.heap:
            rank, reached_at, pk = heapq.heappop(self.heap)
            self._walk(self.tracker.entries[pk], (rank, reached_at))
        for gate in lines.values():
            if gate.gate in self.unread and self._free(gate) > 0:
                self.changes.touch(gate)
                if gate.gate not in self.served:
                    clogged.add(gate.gate)
        self._make_way()

    def _enter(self, line: Line, ids: list[int]) -> list[Entry]:
        """Add the jobs that still wait in a line to the heap, and return them."""
        entries = [self.tracker.entries[pk] for pk in ids]
        waiters = {
            entry: (ticket.rank, ticket.reached_at)
            for entry in entries
            if not entry.is_busy
            for ticket in path_of(entry)
            if (ticket.gate, ticket.state) == (line.gate, WAITING)
        }
        self.heap += [(*place, entry.id) for entry, place in waiters.items()]
        if len(ids) == line.length:
            self.unread[line.gate] = max(waiters.values(), default=(-1000, NOT_REACHED))
        return list(waiters)

    def _count(self, tickets: Iterable[Ticket]) -> None:
        if not (gates := {ticket.gate for ticket in tickets} - self.counted):
            return
        self.changes.flush()
        self.counted |= gates
        for gate in gates:
            self.used[gate] = self.kept[gate] = 0
        for gate, mode, count, rank in sql.count_holders(self.changes.connection, gates):
            self.used[gate] += count
            self.kept[gate] += count * (mode == OVERTAKEN)
            if rank is not None and mode != OVERTAKEN:
                self.lowest[gate] = -rank

    def _free(self, ticket: Ticket) -> int:
        if ticket.gate.startswith(QUEUE_PREFIX):
            return 0 if ticket.key in self.capacities.paused_queues else self.tracker.size
        if not ticket.is_slot:
            return min(int(ticket.slots), MAX_TURNS) - self.used[ticket.gate]
        count = 0 if self.capacities.is_paused(ticket) else self.capacities.count(ticket)
        return count - self.used[ticket.gate]

    def _is_overbooked(self, gate: Ticket) -> bool:
        return self._free(gate) < 0

    def _recall(self, gates: list[Ticket]) -> None:
        """Take back the slots of jobs that haven't started, at keys that are paused or smaller."""
        if not gates:
            return
        names = [gate.gate for gate in gates]
        holders = self.changes.tickets.filter(gate__in=names, state=HOLDING, job__isnull=False)
        if not (ids := list(holders.order_by("-rank", "-job").values_list("job", flat=True))):
            return
        self.tracker.load(ids)
        self.counted.clear()
        self._count(gates)
        for entry in map(self.tracker.entries.__getitem__, ids):
            slots = [ticket for ticket in entry.slots if ticket.gate in self.counted]
            if _is_admitted(entry) and any(map(self._is_overbooked, slots)):
                self._take_back(entry)
        self.counted.clear()
        self._count(gates)

    def _take_back(self, entry: Entry) -> None:
        self.used.subtract(ticket.gate for ticket in entry.slots)
        self.tracker.slots.recall(entry)
        self.tracker.advance(entry)

    def _make_way(self) -> None:
        """Take back the slots that urgent waiters need from jobs of a lower priority.

        Such a job may wait for a worker for as long as its queue has more urgent work.
        """
        if not (urgent := [one for one in self.tracker.entries.values() if self._outranks(one)]):
            return
        urgent.sort(key=lambda entry: -entry.priority)
        slots = [ticket for entry in urgent for ticket in entry.slots]
        holders = self._admitted(slots, below=urgent[0].priority)
        self.counted.clear()
        self._count(slots)
        for entry in urgent:
            needed = [ticket for ticket in entry.slots if ticket.state != HOLDING]
            full = [holders[ticket.gate] for ticket in needed if self._free(ticket) <= 0]
            # All or nothing, or the slots would go back and forth.
            if not all(line and line[-1].priority < entry.priority for line in full):
                continue
            for ticket in needed:
                if self._free(ticket) <= 0 and holders[ticket.gate]:
                    holder = holders[ticket.gate][-1]
                    for held in holder.slots:
                        holders[held.gate].remove(holder)
                    self._take_back(holder)
                self.used[ticket.gate] += 1

    def _outranks(self, entry: Entry) -> bool:
        """Return whether a job waits for a slot that one of a lower priority holds."""
        return any(
            ticket.state == WAITING
            and entry.priority > self.lowest.get(ticket.gate, entry.priority)
            for ticket in entry.slots
        ) and not (entry.is_busy or self.tracker.slots.is_paused(entry))

    def _admitted(self, slots: list[Ticket], *, below: int) -> dict[str, list[Entry]]:
        """Return the admitted jobs below a priority at each gate, the least urgent last."""
        self.changes.flush()
        ready = Job.objects.filter(pk=OuterRef("job"), state=State.READY, priority__lt=below)
        held = self.changes.tickets.filter(gate__in={one.gate for one in slots}, state=HOLDING)
        ids = set(held.filter(Exists(ready)).values_list("job", flat=True))
        self.tracker.load(ids)
        entries = filter(_is_admitted, map(self.tracker.entries.__getitem__, ids))
        found = defaultdict(list)
        for entry in sorted(entries, key=lambda entry: (-entry.priority, entry.id)):
            for ticket in entry.slots:
                found[ticket.gate].append(entry)
        return found

    def _walk(self, entry: Entry, place: tuple[int, datetime]) -> None:
        """Take a job as far as it gets while all jobs before this place have had their try."""
        path = path_of(entry)
        current = next(ticket for ticket in path if ticket.state == WAITING)
        if self._free(current) <= 0:
            self._stop(entry, path, current, current)
            return
        arrival = self.changes.now if current.gate in self.changes.vacated else current.reached_at
        for ticket in path:
            if ticket.state == HOLDING:
                continue
            if ticket is not current and not ticket.has_reached:
                self.changes.update(ticket, reached_at=arrival)
            own = (-entry.priority, ticket.reached_at)
            is_behind = ticket is not current and own > self.unread.get(ticket.gate, own)
            if self._free(ticket) <= 0 or is_behind:
                self._stop(entry, path, current, ticket)
                return
            if own > place:
                # Other jobs may have reached this gate earlier. This one keeps its slots until they
                # have been tried.
                self._move(entry, current, ticket)
                heapq.heappush(self.heap, (*own, entry.id))
                return
            self.used[ticket.gate] += 1
            if not ticket.is_slot:
                self.served.add(ticket.gate)
            self.kept[ticket.gate] += ticket.mode == OVERTAKEN
            self.changes.update(ticket, state=HOLDING)
        self._admit(entry, path)

    def _move(self, entry: Entry, current: Ticket, ticket: Ticket) -> None:
        if current.state == WAITING:
            self.changes.update(current, state=IDLE)
        self.changes.update(ticket, state=WAITING, rank=-entry.priority)

    def _stop(self, entry: Entry, path: list[Ticket], current: Ticket, blocker: Ticket) -> None:
        """Have a job wait at a gate, and give back what it may not keep meanwhile."""
        index = path.index(blocker)
        if blocker.is_slot and index < path.index(current):
            self.changes.update(blocker, mode=OVERTAKEN)
        self._move(entry, current, blocker)
        self.tracker.slots.recheck(entry, blocker)
        self.refused.add(blocker.gate)
        # Never wait for a slot that a blocked job keeps while keeping one: that may be a cycle.
        may_keep = not any(self.kept[one.gate] for one in path if one.state != HOLDING)
        may_keep = may_keep and not self.tracker.slots.is_paused(entry)
        for position, ticket in enumerate(path):
            if ticket.state != HOLDING or (position < index and not ticket.is_slot):
                continue
            if position < index and may_keep and ticket.mode == OVERTAKEN:
                self.changes.remind(ticket, self.changes.now + KEEP_FOR)
                continue
            self.used[ticket.gate] -= 1
            self.kept[ticket.gate] -= ticket.mode == OVERTAKEN
            self.changes.update(ticket, state=IDLE)
            if ticket.gate in self.refused or ticket.mode == OVERTAKEN or not ticket.is_slot:
                self.changes.touch(ticket)

    def _admit(self, entry: Entry, path: list[Ticket]) -> None:
        for ticket in path:
            self.kept[ticket.gate] -= ticket.mode == OVERTAKEN
            self.used[ticket.gate] -= not ticket.is_slot
            self.served.add(ticket.gate)
            self.changes.update(ticket, mode="", check_at=None, rank=-entry.priority)
        self.tracker.slots.admit(entry)
