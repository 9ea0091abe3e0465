"""Hands out the slots of limits and rates. `slots` explains turns, urgency and overtaking.

A pass applies these rules, in this order:

1. A gate has room while fewer slots are in use than its count, and less than a page of its jobs is
   unclaimed (`Tally.free`).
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
from collections import defaultdict
from collections.abc import Iterable
from datetime import timedelta
from itertools import chain

from django.db.models import Q

from ... import sql
from ...models import State, Ticket
from ...models.job import job_subquery
from ...sql import Line
from . import reservations
from .changes import Entry
from .slots import HOLDING, IDLE, KEEP_FOR, OVERTAKEN, WAITING, path_of
from .tally import Place, Tally
from .tracking import Tracker
from .urgency import BEHIND, NORMAL, Urgency

# Claims cause no round. A key that waits for its jobs to be claimed is checked after this time.
TOP_UP_AFTER = timedelta(seconds=0.5)
# The gates of a pass by name, each with any one of its tickets.
Gates = dict[str, Ticket]


class SlotPass:
    """One pass over some gates: their first waiters try to start, in order of urgency and age."""

    def __init__(self, tracker: Tracker) -> None:
        self.tracker = tracker
        self.changes = tracker.changes
        self.capacities = tracker.capacities
        self.aside = tracker.aside
        self.tallies: dict[str, Tally] = defaultdict(
            lambda: Tally(tracker.capacities, tracker.aside)
        )
        # The ids of the waiters that have yet to try, by their places.
        self.heap: list[tuple[Place, int]] = []

    def run(self, gates: Gates, share: int, stalled: set[str]) -> None:
        """Admit jobs at these gates, reading up to `share` waiters of each.

        Only as many are read as can get a slot, unless the gate is `stalled`: its first waiters
        were of no use in an earlier pass. This pass adds to that set.
        """
        self.capacities.load(gates.values())
        self.capacities.retime(self._count(gates.values()))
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
        """Count the holders at the gates of these tickets, unless that is done; return them."""
        if not (names := {one.gate for one in tickets if not self.tallies[one.gate].is_counted}):
            return []
        self.changes.flush()
        holders = sql.count_holders(self.changes.dialect, self.changes.connection, names)
        by_gate = defaultdict(list)
        for group in holders:
            by_gate[group.gate].append(group)
        for name in names:
            self.tallies[name].count(by_gate[name])
        for entry in map(self.tracker.entries.__getitem__, self.aside.unclaimed):
            for ticket in entry.slots if entry.is_admitted else ():
                if ticket.gate in names:
                    self.tallies[ticket.gate].note_unclaimed(entry)
        return holders

    def _count_again(self, gates: Gates) -> None:
        for tally in self.tallies.values():
            tally.expire()
        self._count(gates.values())

    def _free(self, ticket: Ticket) -> int:
        return self.tallies[ticket.gate].free(ticket)

    def _recall(self, gates: Gates) -> None:
        """Take back a page of unused slots at keys that have been paused or made smaller."""
        overbooked = {
            name: one for name, one in gates.items() if one.is_slot and self._free(one) < 0
        }
        names = [one for one in overbooked if self.tallies[one].admitted or self.tallies[one].kept]
        if not names:
            return
        is_ready = job_subquery(Q(state=State.READY))
        held = self.changes.tickets.filter(is_ready, gate__in=names, state=HOLDING)
        newest = held.filter(job__isnull=False).order_by("-rank", "-job")
        ids = list(newest.values_list("job", flat=True)[: self.tracker.size])
        self.tracker.load(ids)
        self._count_again(gates)
        holders = [one for one in map(self.tracker.entries.__getitem__, ids) if not one.is_busy]
        # Blocked jobs give way first. Not at a rate, which a suspended loop may have overbooked.
        for ticket in chain.from_iterable(one.of_kind(Ticket.Kind.LIMIT) for one in holders):
            if _is_kept(ticket) and ticket.gate in overbooked and self._free(ticket) < 0:
                self._give_back(ticket)
        entries = [entry for entry in holders if entry.is_admitted]
        fences = {entry.id: entry.fence for entry in entries if entry.started_at}
        # A suspended loop overbooks its rates, and continues all the same.
        loops = reservations.suspended(self.changes.alias, names, fences)
        for entry in entries:
            slots = entry.of_kind(Ticket.Kind.LIMIT) if entry.id in loops else entry.slots
            if any(one.gate in overbooked and self._free(one) < 0 for one in slots):
                self._take_back(entry)
        self._count_again(gates)
        if len(ids) == self.tracker.size:
            for ticket in overbooked.values():
                self.changes.touch(ticket)

    def _take_back(self, entry: Entry) -> None:
        for ticket in entry.slots:
            self.tallies[ticket.gate].take_back(entry)
        self.tracker.slots.recall(entry)
        self.tracker.advance(entry)

    def _read_heads(self, gates: Gates, share: int, stalled: set[str]) -> dict[str, list[int]]:
        """Return the waiters that may get a slot: a free one, or that of a less urgent job."""
        lengths = {}
        for name, ticket in gates.items():
            free = share if name in stalled else self._free(ticket)
            if length := min(max(free, 0) + len(self.tallies[name].admitted), share):
                lengths[name] = length
        lines, partial = self._lines(lengths)
        self.changes.flush()
        found = sql.read_waiters(self.changes.dialect, self.changes.connection, lines)
        partial |= {line.gate for line in lines if len(found[line.gate]) >= line.length}
        heads, left = {}, self.tracker.size
        for name, ticket in gates.items():
            if not found[name]:
                continue
            line = sorted(
                ((self.aside.of_waiter(one), one.reached_at), one.id) for one in found[name]
            )
            usable = self._usable(ticket, [urgency for (urgency, _), _ in line])
            if name in stalled and self._free(ticket) > 0:
                usable = share
            if not (head := line[: min(usable, lengths[name])]):
                continue
            # Jobs that are loaded already don't add to the size of the round.
            unloaded = [pk for _, pk in head if pk not in self.tracker.entries]
            if unloaded and left <= 0:
                self.changes.touch(ticket)
                continue
            heads[name], left = [pk for _, pk in head], left - len(unloaded)
            if len(head) < len(line) or name in partial:
                last_place, _ = head[-1]
                self.tallies[name].note_unread(after=last_place)
        return heads

    def _usable(self, ticket: Ticket, waiters: list[Urgency]) -> int:
        """Return how many of these waiters should try at the gate of a ticket."""
        tally = self.tallies[ticket.gate]
        # At a gate that waits for claims, one waiter has to ask for the next round.
        usable = 1 if tally.waits_for_claims(ticket) else max(tally.free(ticket), 0)
        if not tally.admitted:
            return usable
        least_urgent, _ = max(tally.admitted)
        return max(usable, len([one for one in waiters if one < least_urgent]))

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

    def _load_waiters(self, gates: Gates, heads: dict[str, list[int]]) -> dict[str, list[Entry]]:
        """Lock these waiters and count their other gates; return those that still wait."""
        self.tracker.load(pk for ids in heads.values() for pk in ids)
        for name in self.changes.vacated & self.changes.touched.keys():
            # Loading the jobs may have freed slots, so count them again.
            self.tallies[name].expire()
        entered = {gate: self._enter(gate, ids) for gate, ids in heads.items()}
        paths = [path_of(entry) for entries in entered.values() for entry in entries]
        self._count(chain(gates.values(), *paths))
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
            for ticket in (one for one in entry.slots if self.tallies[one.gate].admitted):
                asking[ticket.gate].append((self.aside.of_waiter(entry), ticket))
        needed: dict[int, Ticket] = {}
        for gate, asked in asking.items():
            first, ticket = min(asked, key=lambda one: one[0])
            if len(asked) > self._free(ticket):
                last = sorted(self.tallies[gate].admitted, reverse=True)[: len(asked)]
                needed |= {pk: ticket for urgency, pk in last if first < urgency}
        self.tracker.load(needed)
        for entry in sorted(
            map(self.tracker.entries.__getitem__, needed), key=self.aside.of_holder
        ):
            if entry.is_admitted:
                for ticket in entry.slots:
                    self.tallies[ticket.gate].note_yielding(entry)
            else:
                # It is being claimed, and there may be others.
                self.changes.touch_at(needed[entry.id], self.changes.now + TOP_UP_AFTER)

    def _walk(self, entry: Entry, place: Place) -> None:
        """Take a job as far as it gets while all jobs before this place have had their try."""
        path = path_of(entry)
        current = next(ticket for ticket in path if ticket.state == WAITING)
        if not self.tallies[current.gate].has_room(entry, current):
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
            tally = self.tallies[ticket.gate]
            is_behind = ticket is not current and tally.has_unread_before(own)
            if is_behind or not tally.has_room(entry, ticket):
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

    def _take(self, ticket: Ticket) -> None:
        self.tallies[ticket.gate].take(ticket)
        self.changes.update(ticket, state=HOLDING)

    def _give_back(self, ticket: Ticket) -> None:
        self.tallies[ticket.gate].give_back(ticket)
        self.changes.update(ticket, state=IDLE)

    def _move(self, entry: Entry, current: Ticket, ticket: Ticket) -> None:
        if current.state == WAITING:
            self.changes.update(current, state=IDLE)
        self.changes.update(ticket, state=WAITING, rank=-entry.priority)
        if ticket is not current and self.tallies[current.gate].yielding:
            # The next waiter there may be able to use the slot of a less urgent job.
            self.changes.touch(current)

    def _stop(self, entry: Entry, path: list[Ticket], current: Ticket, blocker: Ticket) -> None:
        """Have a job wait at a gate, and give back what it may not keep meanwhile."""
        index = path.index(blocker)
        is_overtaken = any(ticket.mode == OVERTAKEN for ticket in path)
        if blocker.is_slot and (index < path.index(current) or is_overtaken):
            self.changes.update(blocker, mode=OVERTAKEN)
        self._move(entry, current, blocker)
        self.tallies[blocker.gate].note_refused()
        if self.tallies[blocker.gate].waits_for_claims(blocker):
            self.changes.remind(blocker, self.changes.now + TOP_UP_AFTER)
        # Never wait for a slot that a blocked job keeps while keeping one: that may be a cycle.
        may_keep = not any(self.tallies[one.gate].kept for one in path if one.state != HOLDING)
        for position, ticket in enumerate(path):
            if ticket.state != HOLDING or (position < index and not ticket.is_slot):
                continue
            is_within_count = self._free(ticket) >= 0
            if may_keep and is_within_count and self.tracker.slots.may_keep(entry, ticket):
                self.changes.remind(ticket, self.changes.now + KEEP_FOR)
                continue
            self._give_back(ticket)
            is_wanted = self.tallies[ticket.gate].has_refused
            if is_wanted or ticket.mode == OVERTAKEN or not ticket.is_slot:
                self.changes.touch(ticket)

    def _admit(self, entry: Entry, path: list[Ticket]) -> None:
        for ticket in path:
            tally = self.tallies[ticket.gate]
            while tally.free(ticket) < 0 and tally.yielding:
                self._take_back(tally.yielding[-1])
            tally.admit(ticket)
            self.changes.update(ticket, mode="", check_at=None, rank=-entry.priority)
        self.tracker.slots.admit(entry)

    def _continue_later(
        self,
        gates: Gates,
        heads: dict[str, list[int]],
        entered: dict[str, list[Entry]],
        stalled: set[str],
    ) -> None:
        for name, ticket in gates.items():
            tally = self.tallies[name]
            if tally.read_up_to is None:
                continue
            # Jobs that are withheld or locked have timers of their own.
            is_held_up = not entered[name] and (
                name in stalled or self.tracker.withheld.issuperset(heads[name])
            )
            if tally.free(ticket) > 0 and not is_held_up:
                self.changes.touch(ticket)
                if not tally.has_served:
                    stalled.add(name)
            elif tally.has_served and tally.waits_for_claims(ticket):
                self.changes.touch(ticket)


def _is_kept(ticket: Ticket) -> bool:
    return (ticket.mode, ticket.state) == (OVERTAKEN, HOLDING)
