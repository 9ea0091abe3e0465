"""The jobs and batches around a job or a batch, and what waits for what.

Its size doesn't depend on that of the workflow: a batch is one node, and beyond a few parents or
dependants, the rest are one node too. Each step away from the centre costs two queries.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product
from typing import Any

from django.db import connections
from django.db.models import Count

from ... import sql
from ...db.clock import Now
from ...models import Job, Ticket
from ...models.batches import count_members
from ...models.tickets import BATCH_PREFIX
from ...transitions.termination import stopping_among
from .. import batches
from ..gates import tickets_of
from .states import Status, status_of

Kind = Ticket.Kind
UP, DOWN = -1, 1
# About how many nodes stand side by side.
WIDTH = 4
# The most tickets that are read for one step.
MOST_TICKETS = 500
# The members that hold others up come first.
MEMBER_ORDER = ("dead", "cancelled", "pending", "skipped", "done")
JOB_COLUMNS = ("leased_by", "task", "queue", "state", "available_at", "attempts", "unknown_since")


@dataclass(eq=False)
class Node:
    """Something in the graph. It waits only for nodes with a lower level."""

    level: int


@dataclass(eq=False)
class JobNode(Node):
    """A job. `job` and `status` are None if it has been deleted."""

    id: int
    # The state of its member ticket, if it was found as a member.
    outcome: str = ""
    job: Job | None = None
    status: Status | None = None
    is_stopping: bool = False


@dataclass(eq=False)
class BatchNode(Node):
    """A batch."""

    gate: str
    summary: batches.BatchSummary = field(init=False)


@dataclass(eq=False)
class Rest(Node):
    """The parents (UP) or dependants (DOWN) of `owner` that have no nodes of their own."""

    owner: JobNode | BatchNode
    direction: int
    gates: list[str]
    shown: int
    count: int = 0
    # Whether there may be more than `count`.
    is_cut: bool = False


# A node, and the direction in which to look from it.
Side = tuple[JobNode | BatchNode, int]


class Graph:
    """The graph up to `depth` steps from a job or a batch's gate. Batches add no step."""

    def __init__(
        self, alias: str, centre: Job | str, depth: int, *, with_secrets: bool = False
    ) -> None:
        self.alias = alias
        self.tickets = Ticket.objects.using(alias)
        self.jobs: dict[int, JobNode] = {}
        self.batches: dict[str, BatchNode] = {}
        self.rests: list[Rest] = []
        # The kind of ticket that leads from the first node to the second.
        self.edges: dict[tuple[Node, Node], str] = {}
        self.centre = self._job(centre.pk, 0) if isinstance(centre, Job) else self._batch(centre, 0)
        # The centre's tickets, which its page has read already.
        self._own = tickets_of(centre) if isinstance(centre, Job) else []
        self._seen: set[tuple[Node, int]] = set()
        frontier = [(self.centre, UP), (self.centre, DOWN)]
        for _ in range(depth):
            frontier = self._step(frontier)
        # Whether a greater depth might show more.
        self.is_cut = bool(frontier)
        if self.edges or self.batches:
            self._read_jobs()
            self._count(with_secrets)
            self._push_down()

    @property
    def nodes(self) -> list[Node]:
        """All nodes, in the order in which they were found."""
        return [*self.batches.values(), *self.jobs.values(), *self.rests]

    @property
    def batch_ids(self) -> list[str]:
        """The IDs of its batches."""
        return [gate.removeprefix(BATCH_PREFIX) for gate in self.batches]

    def _job(self, pk: int, level: int) -> JobNode:
        return self.jobs.setdefault(pk, JobNode(level, pk))

    def _batch(self, gate: str, level: int) -> BatchNode:
        return self.batches.setdefault(gate, BatchNode(level, gate))

    def _link(self, node: Node, other: Node, direction: int, kind: str) -> None:
        self.edges.setdefault((node, other) if direction == DOWN else (other, node), kind)

    def _step(self, frontier: list[Side]) -> list[Side]:
        """Add the neighbours of these nodes, each in one direction; return those to go on from."""
        sides = self._gates_beside(frontier)
        lines = {side: list(_lines(gates, side[1])) for side, gates in sides.items()}
        connection = connections[self.alias]
        wanted = list(dict.fromkeys(line for some in lines.values() for line in some))
        found = sql.read_lines(sql.dialect(connection), connection, wanted)
        crowd = Counter(direction for _, direction in sides)
        reached: list[Side] = []
        for (node, direction), gates in sides.items():
            others = {
                pk: line for line in lines[node, direction] for pk in found.get(line, ()) if pk
            }
            room = max(WIDTH // crowd[direction], 2)
            shown = list(others)[: room if len(others) <= room else room - 1]
            for pk in shown:
                other, line = self._job(pk, node.level + direction), others[pk]
                other.outcome = line.state if direction == UP else other.outcome
                self._link(node, other, direction, _kind(line))
                reached.append((other, direction))
            if len(shown) < len(others):
                rest = Rest(node.level + direction, node, direction, gates, len(shown))
                rest.is_cut = len(gates) > MOST_TICKETS * 0.9
                self.rests.append(rest)
                self._link(node, rest, direction, _kind(others[shown[0]]))
        return [side for side in dict.fromkeys(reached) if side not in self._seen][: 2 * WIDTH]

    def _gates_beside(self, frontier: list[Side]) -> dict[Side, list[str]]:
        """Return the gates on one side of each node, and of the batches that it leads to."""
        self._seen.update(frontier)
        sides: dict[Side, list[str]] = defaultdict(list)
        for node, direction in frontier:
            if isinstance(node, BatchNode):
                sides[node, direction].append(node.gate)
        ids = {node.id for node, _ in frontier if isinstance(node, JobNode)}
        for pk, kind, gate in self._tickets_of(ids):
            node, direction = self.jobs[pk], DOWN if kind == Kind.MEMBER else UP
            if (node, direction) not in frontier:
                continue
            if not gate.startswith(BATCH_PREFIX):
                sides[node, direction].append(gate)
                continue
            batch = self._batch(gate, node.level + direction)
            self._link(node, batch, direction, kind)
            if (batch, direction) not in self._seen and len(self.batches) <= 2 * WIDTH:
                self._seen.add((batch, direction))
                sides[batch, direction].append(gate)
        return sides

    def _tickets_of(self, ids: set[int]) -> Iterable[tuple[int, str, str]]:
        kinds = [*Ticket.DEPENDENT, Kind.MEMBER]
        if self._own and ids == {self._own[0].job}:
            return [(one.job, one.kind, one.gate) for one in self._own if one.kind in kinds]
        tickets = self.tickets.filter(job__in=ids, kind__in=kinds).order_by("kind", "pk")
        return tickets.values_list("job", "kind", "gate")[:MOST_TICKETS]

    def _read_jobs(self) -> None:
        jobs: Any = Job.objects.using(self.alias).filter(pk__in=self.jobs).only(*JOB_COLUMNS)
        for job in jobs.annotate(now=Now()):
            self.jobs[job.pk].job, self.jobs[job.pk].status = job, status_of(job, job.now)
        for pk in stopping_among(self.alias, [node.job for node in self.jobs.values() if node.job]):
            self.jobs[pk].is_stopping = True

    def _count(self, with_secrets: bool) -> None:
        gates = {UP: {*self.batches}, DOWN: set[str]()}
        for rest in self.rests:
            gates[rest.direction].update(rest.gates)
        members = count_members(self.tickets.filter(gate__in=gates[UP]))
        waiting = self.tickets.filter(gate__in=gates[DOWN], state__in=Ticket.DEPENDANT_STATES)
        dependants = dict(waiting.values_list("gate").annotate(Count("job")))
        for rest in self.rests:
            counts = (
                members[gate].total() if rest.direction == UP else dependants.get(gate, 0)
                for gate in rest.gates
            )
            rest.count = max(sum(counts) - rest.shown, 1)
        records = batches.records_of(self.alias, self.batch_ids)
        for node, record in zip(self.batches.values(), records, strict=True):
            node.summary = batches.summary(record, members[node.gate], with_secrets=with_secrets)

    def _push_down(self) -> None:
        """Put each node below everything that it waits for."""
        # Bounded, because other programs may have written a cycle.
        for _ in self.nodes:
            for first, second in self.edges:
                second.level = max(second.level, first.level + 1)


def _lines(gates: list[str], direction: int) -> Iterator[sql.Line]:
    """Yield the lines that hold the first few members or dependants of these gates."""
    kinds = [Kind.MEMBER] if direction == UP else Ticket.DEPENDENT
    states = MEMBER_ORDER if direction == UP else Ticket.DEPENDANT_STATES
    for state, kind, gate in product(states, kinds, gates[: WIDTH + 1]):
        yield sql.Line(gate, kind, state, WIDTH + 1)


def _kind(line: sql.Line) -> str:
    """Return how the jobs of a line are connected: as members of a batch, or by a wait."""
    return line.kind if line.gate.startswith(BATCH_PREFIX) else line.gate.partition(":")[0]
