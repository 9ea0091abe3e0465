"""Finds the jobs of other tasks behind the backlog of a paused or throttled task.

Only a claim that has intercepted jobs comes here. It searches a bounded part of its lane, so the
backlog starves neither the other tasks of that lane nor later lanes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn

from ... import sql
from ...models import Job
from ...sql import Lane
from ...transitions.gates.intercepting import ClaimResult
from ..context import Context
from . import windows

# A poll searches a lane in up to 10 windows of 5,000 jobs.
WINDOW = 5000
WINDOWS = 10


class HasInterceptedJobs(Exception):
    """A claim has intercepted jobs, and their lane needs another poll.

    The round of that poll may admit a throttled job, or one that waited for their keys.
    """


class LookAhead:
    """Continues a claim that has intercepted jobs, by building and sending further claims."""

    def __init__(
        self,
        context: Context,
        claim_for: Callable[[Lane, int], sql.ClaimQuery | None],
        send: Callable[[sql.ClaimQuery], ClaimResult],
    ) -> None:
        self._context = context
        self._claim_for = claim_for
        self._send = send
        # Whether this poll has left slots free in a lane where it has intercepted jobs.
        self.is_unfinished = False
        # The lanes that have ended a poll with HasInterceptedJobs since one last ran to its end.
        self._polled_again: set[Lane] = set()
        self._has_ended_early = False
        # Up to where the backlog in a lane was found to have only jobs that will be intercepted.
        self._searched: dict[Lane, sql.Watermark] = {}
        self._searched_for: set[str] = set()

    def begin_poll(self) -> None:
        """Prepare for the claims of one poll."""
        self.is_unfinished = False
        if not self._has_ended_early:
            self._polled_again.clear()
        self._has_ended_early = False

    def forget(self, lane: Lane) -> None:
        """Search a lane from its start next time."""
        self._searched.pop(lane, None)

    def fill(self, lane: Lane, count: int, result: ClaimResult) -> list[Job]:
        """Fill the rest of such a claim, or keep its free slots from later lanes."""
        jobs = result.jobs
        is_searched = True
        if not lane.isolated:
            jobs, is_searched = self._search(lane, count, result)
        if len(jobs) == count:
            return jobs
        self.is_unfinished = True
        # Only once, or a steady stream of intercepted jobs would starve the later lanes.
        if not is_searched or lane not in self._polled_again:
            self.poll_again(lane)
        return jobs

    def poll_again(self, lane: Lane) -> NoReturn:
        """End this poll, so that the lane gets another one before later lanes."""
        self.is_unfinished = True
        self._has_ended_early = True
        self._polled_again.add(lane)
        raise HasInterceptedJobs

    def _search(self, lane: Lane, count: int, result: ClaimResult) -> tuple[list[Job], bool]:
        """Lease from behind the jobs that are yet to be intercepted: skipping them is faster.

        Return all jobs of the claim, and whether the search has reached the end of the lane.
        """
        jobs, intercepted = result
        for _ in range(WINDOWS):
            claim = self._claim_for(lane, count - len(jobs))
            if claim is None or not claim.count:
                break
            since, until = self._next_window(lane)
            found = self._send(
                replace(claim, since=since, until=until, without=sorted(intercepted))
            )
            jobs = jobs + found.jobs
            intercepted |= found.intercepted
            if found.intercepted or len(jobs) == count:
                continue
            if until is None:
                return jobs, True
            if found.jobs or not claim.free:
                # A job on its last attempt may have been left in this window.
                break
            self._searched[lane] = until
        return jobs, False

    def _next_window(self, lane: Lane) -> tuple[sql.Watermark | None, sql.Watermark | None]:
        """Return the marks between which to look ahead. None is the start or end of the lane."""
        task_gates = set(self._context.paused.controls.task_gates)
        if task_gates != self._searched_for:
            # A task that has been resumed may have jobs in the parts that were searched.
            self._searched.clear()
            self._searched_for = task_gates
        alias, claimed = self._context.alias, self._context.lanes.reader.watermarks[lane]
        since = windows.start(alias, claimed=claimed, searched=self._searched.get(lane))
        return since, windows.end(alias, lane, since, WINDOW)
