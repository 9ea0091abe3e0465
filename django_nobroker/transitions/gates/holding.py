"""Holds back the jobs of paused and throttled tasks when a claim reaches them.

Each such job gets a ticket for its task's key. From then on it is an ordinary job with a Limit. The
claim that found it is rolled back, so the job loses no attempt and doesn't count as started.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import NamedTuple

from django.db import connections, transaction
from django.db.models import F

from ... import sql, tasks
from ...clock import Shifted
from ...models import BLOCKED_OFFSET, BLOCKED_TIME, UNFINISHED, Job, State, Ticket
from ...models.tickets import TASK_COUNT, gate_of_task, task_of_gate
from ..notifications import GATES, announce
from .inbox import load_slots
from .issuing import NOW
from .keys import gate_name

# No index has the task, so one claim looks at only this many jobs from the head of its lane.
CHUNK = 1000


class _Row(NamedTuple):
    id: int
    queue: str
    state: str
    priority: int
    gated: bool | None
    available_at: datetime
    expires_at: datetime | None

    @property
    def is_claimable(self) -> bool:
        return self.state == State.READY and self.available_at < BLOCKED_TIME


def task_gate(task: str) -> str:
    """Return the name of the gate that pauses or throttles a task."""
    return gate_name(*gate_of_task(task).split(":", 1))


def gates_of(task: str, gates: Iterable[str]) -> list[str]:
    """Return the gates that belong to a task, under any of its names that are imported."""
    own = {task_gate(task), task_gate(_current_name(task))}
    return sorted(gate for gate in gates if task_gate(_current_name(task_of_gate(gate))) in own)


def _current_name(path: str) -> str:
    task = tasks.if_imported(path)
    return path if task is None else task.module_path


def lacks_ticket(job: Job, gates: Iterable[str]) -> bool:
    """Return whether a job must be held at one of these gates. Its slots must be loaded."""
    return bool({*gates_of(job.task, gates)} - {one.gate for one in job.slot_tickets or ()})


class Holder:
    """Keeps a claim from leasing the jobs that have to wait at these gates of tasks."""

    def __init__(self, alias: str, gates: Collection[str]) -> None:
        self._alias = alias
        self._gates = gates
        self._connection = connections[alias]
        self._dialect = sql.dialect(self._connection)
        # If so, the lane may have more due jobs even though the claim has returned none.
        self.has_held = False

    def lease(self, claim: sql.Claim, lease: Callable[[sql.Claim], list[Job]]) -> list[Job]:
        """Return `lease(claim)`, after holding the jobs that it must not take."""
        while claim.count:
            with self._dialect.read_committed(self._connection):
                jobs = lease(claim)
                if not (caught := self._caught(jobs)):
                    return jobs
                transaction.set_rollback(True, using=self._alias)
            self._hold(claim, caught)
            # Ask only for the other jobs, or a steady stream of held ones would undo every claim.
            claim = replace(claim, count=len(jobs) - len(caught), seen=None)
        return []

    def _caught(self, jobs: list[Job]) -> list[Job]:
        held = {task for task in {job.task for job in jobs} if gates_of(task, self._gates)}
        jobs = [job for job in jobs if job.task in held]
        load_slots(self._alias, jobs)
        return [job for job in jobs if lacks_ticket(job, self._gates)]

    def _hold(self, claim: sql.Claim, caught: list[Job]) -> None:
        """Issue tickets to these jobs, to those behind them, and to those that are running."""
        self.has_held = True
        jobs = Job.objects.using(self._alias)
        found = {job.id: job.task for job in caught}
        # Running jobs count towards a throttle.
        running = jobs.filter(state=State.LEASED, task__in={*found.values()})
        due = self._dialect.due(self._connection, replace(claim, payloads=True))
        with self._dialect.following_indexes(self._connection):
            found.update(running.order_by("lease_expires_at").values_list("pk", "task")[:CHUNK])
            found.update(due.values_list("pk", "task")[:CHUNK])
        for task in {*found.values()}:
            ids = [pk for pk, name in found.items() if name == task]
            for gate in gates_of(task, self._gates):
                if missing := self._without_ticket(gate, ids):
                    issue = partial(self._issue, gate)
                    self._dialect.change_locked(jobs.all(), missing, issue, skip_locked=True)

    def _without_ticket(self, gate: str, ids: list[int]) -> list[int]:
        tickets = sql.read_tickets(self._dialect, self._connection, ids, kinds=[Ticket.Kind.LIMIT])
        return sorted({*ids} - {ticket.job for ticket in tickets if ticket.gate == gate})

    def _issue(self, gate: str, locked: list[int]) -> int:
        """Give each of these jobs a ticket, and block those that are waiting."""
        dialect, connection, jobs = self._dialect, self._connection, Job.objects.using(self._alias)
        if dialect.has_single_writer:
            # SQLite may refuse a transaction that reads before it writes.
            dialect.update(jobs.all(), locked[:1], {"gated": F("gated")})
        # Another worker may have issued tickets before these jobs were locked.
        if not (ids := locked and self._without_ticket(gate, locked)):
            return 0
        rows = map(_Row._make, dialect.read_jobs(connection, _Row._fields, ids))
        if not (held := [row for row in rows if row.state in UNFINISHED]):
            return 0
        if running := [row.id for row in held if row.state == State.LEASED]:
            dialect.update(jobs.all(), running, {"gated": True})
        if ready := [row.id for row in held if row.is_claimable]:
            blocked_time = Shifted("available_at", BLOCKED_OFFSET)
            dialect.update(jobs.all(), ready, {"gated": True, "available_at": blocked_time})
        if gated := [row.id for row in held if row.gated and row.is_claimable]:
            # The next round frees the slots that they have at other gates.
            sql.insert_events(dialect, connection, gated, Ticket.State.PENDING)
        tickets = [_ticket(gate, row) for row in held]
        # One check is enough for a line: the round finds the other jobs in it.
        for ticket in [one for one in tickets if one.state == Ticket.State.WAITING][:1]:
            ticket.check_at = NOW
        sql.insert_tickets(connection, tickets)
        announce(connection, {row.queue + GATES for row in held})
        return len(held)


def _ticket(gate: str, job: _Row) -> Ticket:
    ticket = Ticket(
        job=job.id, gate=gate, kind=Ticket.Kind.LIMIT, queue=job.queue, slots=TASK_COUNT
    )
    if job.state == State.LEASED:
        ticket.state = Ticket.State.HOLDING
    elif job.gated:
        # A round decides at which of its gates the job waits.
        ticket.state, ticket.check_at = Ticket.State.IDLE, NOW
    else:
        ticket.state, ticket.check_at = Ticket.State.WAITING, job.expires_at
        ticket.rank, ticket.reached_at = -job.priority, job.available_at
    return ticket
