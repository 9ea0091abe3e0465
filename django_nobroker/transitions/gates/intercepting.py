"""Blocks the jobs of paused and throttled tasks when a claim reaches them.

Such a job is *intercepted*: it gets a ticket for its task's key, and from then on is an ordinary
job with a Limit. The claim that found it is rolled back, so the job loses no attempt and doesn't
count as started. These jobs wait in the order of their queue: by priority, then by due time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from django.db import connections, transaction
from django.db.models import Q

from ... import sql, tasks
from ...db.clock import Shifted
from ...models import (
    BLOCKED_AND_DUE,
    BLOCKED_OFFSET,
    BLOCKED_TIME,
    UNFINISHED,
    Job,
    JobQuerySet,
    State,
    Ticket,
)
from ...models.tickets import gate_of_task, task_of_gate
from ..notifications import GATES, announce
from .inbox import load_slots
from .issuing import InterceptedJob, task_tickets
from .keys import gate_name

# No index has the task, so one claim looks at only this many jobs from the head of its lane.
CHUNK = 1000


class ClaimResult(NamedTuple):
    """The result of a claim while tasks are paused or throttled."""

    jobs: list[Job]
    # The tasks whose jobs it has intercepted. If there are any, the lane may have more due jobs.
    intercepted: frozenset[str] = frozenset()


def task_gate(task: str) -> str:
    """Return the name of the gate that pauses or throttles a task."""
    return gate_name(*gate_of_task(task).split(":", 1))


def gates_of(task: str, gates: Iterable[str]) -> list[str]:
    """Return the gates that belong to a task, under any of its names that are imported."""
    own = {task_gate(task), task_gate(current_name(task))}
    return sorted(gate for gate in gates if task_gate(current_name(task_of_gate(gate))) in own)


def current_name(path: str) -> str:
    """Return the name of the task that a path is an alias of, if its module is imported."""
    task = tasks.if_imported(path)
    return path if task is None else task.module_path


def lacks_ticket(job: Job, gates: Iterable[str]) -> bool:
    """Return whether one of these gates must intercept a job. Its slots must be loaded."""
    return bool({*gates_of(job.task, gates)} - {one.gate for one in job.slot_tickets or ()})


class TaskFilter:
    """Keeps a claim from leasing the jobs that have to wait at these gates of tasks."""

    def __init__(self, alias: str, gates: Collection[str]) -> None:
        self._alias = alias
        self._gates = gates
        self._connection = connections[alias]
        self._dialect = sql.dialect(self._connection)

    def lease(
        self, claim: sql.ClaimQuery, lease: Callable[[sql.ClaimQuery], list[Job]]
    ) -> ClaimResult:
        """Call `lease(claim)`, and intercept the jobs that it must not take."""
        intercepted: frozenset[str] = frozenset()
        while claim.count:
            with self._dialect.read_committed(self._connection):
                jobs = lease(claim)
                caught = self._jobs_to_intercept(jobs)
                if not caught:
                    return ClaimResult(jobs, intercepted)
                transaction.set_rollback(True, using=self._alias)
            self._intercept(claim, caught)
            intercepted |= {job.task for job in caught}
            # Ask for fewer jobs, or a steady stream of this task's jobs would undo every claim.
            claim = replace(claim, count=len(jobs) - len(caught), seen=None)
        return ClaimResult([], intercepted)

    def _jobs_to_intercept(self, jobs: list[Job]) -> list[Job]:
        task_names = {job.task for job in jobs}
        controlled = {name for name in task_names if gates_of(name, self._gates)}
        jobs = [job for job in jobs if job.task in controlled]
        load_slots(self._alias, jobs)
        return [job for job in jobs if lacks_ticket(job, self._gates)]

    def _intercept(self, claim: sql.ClaimQuery, caught: list[Job]) -> None:
        """Issue tickets to these jobs, to those behind them, and to those that are running."""
        jobs = Job.objects.using(self._alias)
        found = {job.id: job.task for job in caught}
        # Running jobs count towards a throttle.
        running = jobs.filter(state=State.LEASED, task__in={*found.values()})
        due = self._dialect.due(self._connection, replace(claim, payloads=True))
        with self._dialect.following_indexes(self._connection):
            found.update(running.order_by("lease_expires_at").values_list("pk", "task")[:CHUNK])
            found.update(due.values_list("pk", "task")[:CHUNK])
            limited = [job for job in caught if job.slot_tickets]
            if limited:
                blocked = self._blocked_behind(claim.lane, limited[0])
                found.update(blocked.values_list("pk", "task")[:CHUNK])
        for task in {*found.values()}:
            ids = [pk for pk, name in found.items() if name == task]
            for gate in gates_of(task, self._gates):
                if missing := self._without_ticket(gate, ids):
                    issue = partial(self._issue, gate)
                    self._dialect.change_locked(
                        jobs.all(), missing, issue, skip_locked=True, reads_other_jobs=False
                    )

    def _blocked_behind(self, lane: sql.Lane, job: Job) -> JobQuerySet:
        """Return the blocked jobs in a lane, of any task, that became due after `job`.

        `job` has limits or rates of its own, and these jobs probably wait at the same keys. They
        are admitted one by one, so otherwise it would take a claim to intercept each of them.
        """
        first_slot = next(iter(job.slot_tickets or ()))
        due_at = first_slot.blocked_since(job.available_at) or job.available_at
        place = due_at + BLOCKED_OFFSET
        blocked = lane.jobs(self._alias).filter(BLOCKED_AND_DUE, available_at__gte=place)
        return blocked.filter(Q(available_at__gt=place) | Q(id__gt=job.id))

    def _without_ticket(self, gate: str, ids: list[int]) -> list[int]:
        tickets = sql.read_tickets(self._dialect, self._connection, ids, kinds=[Ticket.Kind.LIMIT])
        return sorted({*ids} - {ticket.job for ticket in tickets if ticket.gate == gate})

    def _issue(self, gate: str, locked: list[int]) -> int:
        """Give each of these jobs a ticket, and block those that are waiting."""
        dialect, connection = self._dialect, self._connection
        dialect.take_write_lock(connection)
        # Another worker may have issued tickets before these jobs were locked.
        ids = self._without_ticket(gate, locked) if locked else []
        if not ids:
            return 0
        rows = map(InterceptedJob._make, dialect.read_jobs(connection, InterceptedJob._fields, ids))
        unfinished = [row for row in rows if row.state in UNFINISHED]
        if not unfinished:
            return 0
        self._block(unfinished)
        sql.insert_tickets(connection, task_tickets(gate, unfinished))
        announce(connection, {row.queue + GATES for row in unfinished})
        return len(unfinished)

    def _block(self, unfinished: list[InterceptedJob]) -> None:
        """Mark these jobs as gated, and block those that are ready and not blocked yet."""
        running, claimable, admitted = [], [], []
        for job in unfinished:
            if job.state == State.LEASED:
                running.append(job.id)
            elif job.available_at < BLOCKED_TIME:
                claimable.append(job.id)
                if job.gated:
                    admitted.append(job.id)
        jobs = Job.objects.using(self._alias).all()
        if running:
            self._dialect.update(jobs, running, {"gated": True})
        if claimable:
            blocked_time = Shifted("available_at", BLOCKED_OFFSET)
            self._dialect.update(jobs, claimable, {"gated": True, "available_at": blocked_time})
        if admitted:
            # The next round frees the slots that they have at other gates.
            sql.insert_events(self._dialect, self._connection, admitted, Ticket.State.PENDING)
