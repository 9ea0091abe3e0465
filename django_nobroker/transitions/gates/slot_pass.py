"""Hands out the slots of limits and rates. `slots` explains turns, urgency and overtaking.

A pass applies these rules, in this order:

1. A gate has room while fewer slots are in use than its count, and less than a page of its jobs is
   unclaimed (`_count`).
2. A key that is paused or was made smaller takes back the slots of unclaimed jobs, and a
   limit also those that blocked jobs keep (`_recall`).
3. Only the waiters that can get a slot are read: a free one, or one that a less urgent job hasn't
   used (`_read_heads`, `_load_yielding`).
4. The waiters try in order of urgency, then of arrival. Each takes its turns and slots one by one,
   and passes no job that has reached a gate before it (`_walk`).
5. A job that meets a full gate waits there, and gives back its slots. It keeps one at which it was
   overtaken, unless that could close a cycle (`_stop`).
6. A job that has all its slots is admitted. Where that exceeds a count, the least urgent unclaimed
   job goes back in line (`_admit`).
7. A gate that still has room and unread waiters gets another pass (`_continue_later`).
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime, timedelta
from itertools import chain

from django.db.models import Q

from ... import sql
from ...models import State, Ticket
from ...models.job import job_subquery
from ...models.tickets import SLOT_PREFIXES
from ...sql import Line
from . import reservations
from .changes import Entry
from .slots import HOLDING, IDLE, KEEP_FOR, OVERTAKEN, WAITING, path_of
from .tracking import Tracker
from .urgency import BEHIND, NORMAL, Urgency

# At most this many jobs with the same keys have a turn, and no more than can run at once.
MAX_TURNS = 16
# Claims cause no round. A key that has stopped ahead of them looks again after this time.
TOP_UP_AFTER = timedelta(seconds=0.5)
# A place in a line.
Place = tuple[Urgency, datetime]


class SlotPass:
    """One pass over some gates: their first waiters try to start, in order of urgency and age."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.changes = tracker.changes
        self.capacities = tracker.capacities
        self.aside = tracker.aside
        # By gate: the slots in use, and how many of them blocked jobs keep.
        self.used: Counter[str] = Counter()
        self.kept: Counter[str] = Counter()
        # By gate that has been counted: how many slots may be in use before more jobs are claimed.
        self.ceiling: dict[str, int] = {}
        # By gate: the urgency and the id of one admitted job from each queue and priority.
        self.admitted: dict[str, list[tuple[Urgency, int]]] = defaultdict(list)
        # By gate: those of them that this round has locked, the least urgent last.
        self.yielding: dict[str, list[Entry]] = defaultdict(list)
        # The gates with more waiters than were read, and how far each line was read.
        self.unread: dict[str, Place] = {}
        # The gates at which this pass has left a job waiting.
        self.refused: set[str] = set()
        # The gates at which it has admitted a job or handed out a turn.
        self.served: set[str] = set()
        self.heap: list[tuple[Place, int]] = []

    def run(self, gates: list[Ticket], share: int, stalled: set[str]) -> None:
        """Admit jobs at these gates, reading up to `share` waiters of each.

        Only as many are read as can get a slot, unless the gate is `stalled`: its first waiters
        were of no use in an earlier pass. This pass adds to that set.
        """
        self.capacities.load(gates)
        self.capacities.retime(self._count(gates))
        self._recall(gates)
        heads = self._read_heads(gates, share, stalled)
        entered = self._load_waiters(gates, heads)
        self._load_yielding([entry for entries in entered.values() for entry in entries])
        heapq.heapify(self.heap)
        while self.heap:
            place, pk = heapq.heappop(self.heap)
            self._walk(self.tracker.entries[pk], place)
        self._continue_later(gates, heads, entered, stalled)

    def _count(self, tickets: Iterable[Ticket]) -> list[sql.Holders]:
        if not (gates := {ticket.gate for ticket in tickets} - self.ceiling.keys()):
            return []
        self.changes.flush()
        for gate in gates:
            self.used[gate] = self.kept[gate] = 0
            self.admitted[gate] = []
        unclaimed: Counter[str] = Counter()
        holders = sql.count_holders(self.changes.dialect, self.changes.connection, gates)
        for group in holders:
            self.used[group.gate] += group.size
            if group.mode == OVERTAKEN:
                self.kept[group.gate] += group.size
            elif group.is_ready and group.newest and group.gate.startswith(SLOT_PREFIXES):
                unclaimed[group.gate] += group.size
                urgency = self.aside.of_admitted(group)
                self.admitted[group.gate].append((urgency, group.newest))
        for entry in map(self.tracker.entries.__getitem__, self.aside.unclaimed):
            for ticket in entry.slots if entry.is_admitted else ():
                if ticket.gate in gates:
                    self.admitted[ticket.gate].append((self.aside.of_holder(entry), entry.id))
        for gate in gates:
            self.ceiling[gate] = self.used[gate] + max(self.capacities.ahead - unclaimed[gate], 0)
        return holders

    def _capacity(self, ticket: Ticket) -> int:
        if not ticket.is_slot:
            return min(int(ticket.slots), MAX_TURNS)
        return 0 if self.capacities.is_paused(ticket) else self.capacities.count(ticket)

    def _free(self, ticket: Ticket) -> int:
        return min(self._capacity(ticket), self.ceiling[ticket.gate]) - self.used[ticket.gate]

    def _is_ahead(self, ticket: Ticket) -> bool:
        """Return whether a key has slots left, but enough jobs that nobody has claimed yet."""
        return self.ceiling[ticket.gate] <= self.used[ticket.gate] < self._capacity(ticket)

    def _recall(self, gates: list[Ticket]) -> None:
        """Take back a page of unused slots at keys that have been paused or made smaller."""
        overbooked = {one.gate: one for one in gates if one.is_slot and self._free(one) < 0}
        if not (names := [name for name in overbooked if self.admitted[name] or self.kept[name]]):
            return
        is_ready = job_subquery(Q(state=State.READY))
        held = self.changes.tickets.filter(is_ready, gate__in=names, state=HOLDING)
        newest = held.filter(job__isnull=False).order_by("-rank", "-job")
        ids = list(newest.values_list("job", flat=True)[: self.tracker.size])
        self.tracker.load(ids)
        self.ceiling.clear()
        self._count(gates)
        holders = [one for one in map(self.tracker.entries.__getitem__, ids) if not one.is_busy]
        # Blocked jobs give way first. Not at a rate, which a suspended loop may have overbooked.
        for ticket in chain.from_iterable(one.of_kind(Ticket.Kind.LIMIT) for one in holders):
            if _is_kept(ticket) and ticket.gate in overbooked and self._free(ticket) < 0:
                self.used[ticket.gate] -= 1
                self.kept[ticket.gate] -= 1
                self.changes.update(ticket, state=IDLE)
        entries = [entry for entry in holders if entry.is_admitted]
        fences = {entry.id: entry.fence for entry in entries if entry.started_at}
        # A suspended loop overbooks its rates, and continues all the same.
        loops = reservations.suspended(self.changes.alias, names, fences)
        for entry in entries:
            slots = entry.of_kind(Ticket.Kind.LIMIT) if entry.id in loops else entry.slots
            if any(one.gate in overbooked and self._free(one) < 0 for one in slots):
                self._take_back(entry)
        self.ceiling.clear()
        self._count(gates)
        if len(ids) == self.tracker.size:
            for gate in overbooked.values():
                self.changes.touch(gate)

    def _take_back(self, entry: Entry) -> None:
        for ticket in entry.slots:
            self.used[ticket.gate] -= 1
            if entry in self.yielding[ticket.gate]:
                self.yielding[ticket.gate].remove(entry)
        self.tracker.slots.recall(entry)
        self.tracker.advance(entry)

    def _read_heads(
        self, gates: list[Ticket], share: int, stalled: set[str]
    ) -> dict[str, list[int]]:
        """Return the waiters that may get a slot: a free one, or that of a less urgent job."""
        lengths = {}
        for gate in gates:
            free = share if gate.gate in stalled else self._free(gate)
            if length := min(max(free, 0) + len(self.admitted[gate.gate]), share):
                lengths[gate.gate] = length
        lines, partial = self._lines(lengths)
        self.changes.flush()
        found = sql.read_waiters(self.changes.dialect, self.changes.connection, lines)
        partial |= {line.gate for line in lines if len(found[line.gate]) >= line.length}
        heads, left = {}, self.tracker.size
        for gate in (one for one in gates if found[one.gate]):
            line = sorted(
                ((self.aside.of_waiter(one), one.reached_at), one.id) for one in found[gate.gate]
            )
            free = self._free(gate)
            # At a gate that waits for claims, one waiter has to ask for the next round.
            usable = share if free > 0 and gate.gate in stalled else max(free, self._is_ahead(gate))
            last = max(self.admitted[gate.gate], default=None)
            usable = max(usable, sum(place[0] < last[0] for place, _ in line) if last else 0)
            if not (head := line[: min(usable, lengths.get(gate.gate, 0))]):
                continue
            # Jobs that are loaded already don't add to the size of the round.
            unloaded = sum(pk not in self.tracker.entries for _, pk in head)
            if unloaded and left <= 0:
                self.changes.touch(gate)
                continue
            heads[gate.gate], left = [pk for _, pk in head], left - unloaded
            if len(head) < len(line) or gate.gate in partial:
                self.unread[gate.gate] = head[-1][0]
        return heads

    def _lines(self, lengths: dict[str, int]) -> tuple[list[Line], set[str]]:
        """Return the lines to read, and the gates at which they leave out some queues."""
        tracker, changes = self.tracker, self.changes
        waiting: dict[str, list[str]] = {}
        if self.aside.queues:
            changes.flush()
            waiting = sql.waiting_queues(changes.dialect, changes.connection, lengths)
        lines, partial = [], set()
        for gate, length in lengths.items():
            tiers = {one: self.aside.queues.get(one, NORMAL) for one in waiting.get(gate, ())}
            # The first waiter of a queue that is behind may be next in it.
            most = max(min(tiers.values(), default=NORMAL), BEHIND)
            first = [queue for queue, tier in tiers.items() if tier <= most]
            if len(tiers) < 2 or {*tiers.values()} == {NORMAL}:
                lines.append(Line(gate, "", WAITING, length))
                continue
            each = min(length, max(tracker.size // len(first), 1))
            lines += [Line(gate, "", WAITING, each, queue) for queue in first]
            if len(first) < len(tiers):
                partial.add(gate)
        return lines, partial

    def _load_waiters(
        self, gates: list[Ticket], heads: dict[str, list[int]]
    ) -> dict[str, list[Entry]]:
        """Lock these waiters and count their other gates; return those that still wait."""
        self.tracker.load(pk for ids in heads.values() for pk in ids)
        for name in self.changes.vacated & self.changes.touched.keys():
            # Loading the jobs may have freed slots, so count them again.
            self.ceiling.pop(name, None)
        entered = {gate: self._enter(gate, ids) for gate, ids in heads.items()}
        paths = [path_of(entry) for entries in entered.values() for entry in entries]
        self._count(chain(gates, *paths))
        return entered

    def _enter(self, gate: str, ids: list[int]) -> list[Entry]:
        """Add the jobs that still wait in a line to the heap, and return them."""
        places = {
            entry: (self.aside.of_waiter(entry), ticket.reached_at)
            for entry in map(self.tracker.entries.__getitem__, ids)
            if not entry.is_busy
            for ticket in path_of(entry)
            if (ticket.gate, ticket.state) == (gate, WAITING)
        }
        self.heap += [(place, entry.id) for entry, place in places.items()]
        return list(places)

    def _load_yielding(self, waiters: list[Entry]) -> None:
        """Lock the admitted jobs whose slots these waiters may need."""
        asking = defaultdict(list)
        for entry in waiters:
            for ticket in (one for one in entry.slots if self.admitted[one.gate]):
                asking[ticket.gate].append((self.aside.of_waiter(entry), ticket))
        needed: dict[int, Ticket] = {}
        for gate, asked in asking.items():
            first, ticket = min(asked, key=lambda one: one[0])
            if len(asked) > self._free(ticket):
                last = sorted(self.admitted[gate], reverse=True)[: len(asked)]
                needed |= {pk: ticket for urgency, pk in last if first < urgency}
        self.tracker.load(needed)
        for entry in sorted(
            map(self.tracker.entries.__getitem__, needed), key=self.aside.of_holder
        ):
            if entry.is_admitted:
                for ticket in entry.slots:
                    self.yielding[ticket.gate].append(entry)
            else:
                # It is being claimed, and there may be others.
                self.changes.touch_at(needed[entry.id], self.changes.now + TOP_UP_AFTER)

    def _walk(self, entry: Entry, place: Place) -> None:
        """Take a job as far as it gets while all jobs before this place have had their try."""
        path = path_of(entry)
        current = next(ticket for ticket in path if ticket.state == WAITING)
        if not self._has_room(entry, current):
            self._stop(entry, path, current, current)
            return
        arrival = self.changes.now if current.gate in self.changes.vacated else current.reached_at
        if current.mode == OVERTAKEN:
            # The job may keep it even if it stops at an earlier slot.
            self._take(current)
        for ticket in path:
            if ticket.state == HOLDING:
                continue
            if not ticket.is_slot and any(map(_is_kept, path)):
                # The jobs that have this turn may be waiting for the slot that it keeps.
                self._take(ticket)
                continue
            if ticket is not current and not ticket.has_reached:
                self.changes.update(ticket, reached_at=arrival)
            own = (self.aside.of_waiter(entry), ticket.reached_at)
            is_behind = ticket is not current and own > self.unread.get(ticket.gate, own)
            if is_behind or not self._has_room(entry, ticket):
                self._stop(entry, path, current, ticket)
                return
            if own > place:
                # Other jobs may have reached this gate earlier. This one keeps its slots until they
                # have been tried.
                self._move(entry, current, ticket)
                heapq.heappush(self.heap, (own, entry.id))
                return
            self._take(ticket)
        self._admit(entry, path)

    def _has_room(self, entry: Entry, ticket: Ticket) -> bool:
        """Return whether a job can have a slot, if need be that of a less urgent job."""
        own = self.aside.of_waiter(entry)
        spare = sum(own < self.aside.of_holder(other) for other in self.yielding[ticket.gate])
        return self._free(ticket) + spare > 0

    def _take(self, ticket: Ticket) -> None:
        self.used[ticket.gate] += 1
        if not ticket.is_slot:
            self.served.add(ticket.gate)
        self.kept[ticket.gate] += ticket.mode == OVERTAKEN
        self.changes.update(ticket, state=HOLDING)

    def _move(self, entry: Entry, current: Ticket, ticket: Ticket) -> None:
        if current.state == WAITING:
            self.changes.update(current, state=IDLE)
        self.changes.update(ticket, state=WAITING, rank=-entry.priority)
        if ticket is not current and self.yielding[current.gate]:
            # The next waiter there may be able to use the slot of a less urgent job.
            self.changes.touch(current)

    def _stop(self, entry: Entry, path: list[Ticket], current: Ticket, blocker: Ticket) -> None:
        """Have a job wait at a gate, and give back what it may not keep meanwhile."""
        index = path.index(blocker)
        is_overtaken = any(ticket.mode == OVERTAKEN for ticket in path)
        if blocker.is_slot and (index < path.index(current) or is_overtaken):
            self.changes.update(blocker, mode=OVERTAKEN)
        self._move(entry, current, blocker)
        self.refused.add(blocker.gate)
        if self._is_ahead(blocker):
            self.changes.remind(blocker, self.changes.now + TOP_UP_AFTER)
        # Never wait for a slot that a blocked job keeps while keeping one: that may be a cycle.
        may_keep = not any(self.kept[one.gate] for one in path if one.state != HOLDING)
        for position, ticket in enumerate(path):
            if ticket.state != HOLDING or (position < index and not ticket.is_slot):
                continue
            is_own = self._free(ticket) >= 0
            if may_keep and is_own and self.tracker.slots.may_keep(entry, ticket):
                self.changes.remind(ticket, self.changes.now + KEEP_FOR)
                continue
            self.used[ticket.gate] -= 1
            self.kept[ticket.gate] -= ticket.mode == OVERTAKEN
            self.changes.update(ticket, state=IDLE)
            if ticket.gate in self.refused or ticket.mode == OVERTAKEN or not ticket.is_slot:
                self.changes.touch(ticket)

    def _admit(self, entry: Entry, path: list[Ticket]) -> None:
        for ticket in path:
            while self._free(ticket) < 0 and self.yielding[ticket.gate]:
                self._take_back(self.yielding[ticket.gate][-1])
            self.kept[ticket.gate] -= ticket.mode == OVERTAKEN
            self.used[ticket.gate] -= not ticket.is_slot
            self.served.add(ticket.gate)
            self.changes.update(ticket, mode="", check_at=None, rank=-entry.priority)
        self.tracker.slots.admit(entry)

    def _continue_later(
        self,
        gates: list[Ticket],
        heads: dict[str, list[int]],
        entered: dict[str, list[Entry]],
        stalled: set[str],
    ) -> None:
        for gate in gates:
            if (name := gate.gate) not in self.unread:
                continue
            # Jobs that are withheld or locked have timers of their own.
            is_held_up = not entered[name] and (
                name in stalled or self.tracker.withheld.issuperset(heads[name])
            )
            if self._free(gate) > 0 and not is_held_up:
                self.changes.touch(gate)
                stalled |= {name} - self.served
            elif name in self.served and self._is_ahead(gate):
                self.changes.touch(gate)


def _is_kept(ticket: Ticket) -> bool:
    return (ticket.mode, ticket.state) == (OVERTAKEN, HOLDING)
