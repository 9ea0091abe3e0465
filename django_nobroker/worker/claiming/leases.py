"""Leases the jobs of one lane.

Each job is recorded as claimed as soon as its lease is known, so an error later in the same poll
loses none.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn

from django.db import connections

from ... import sql, tasks, transitions
from ...clock import Now, monotonic
from ...integrations import telemetry
from ...models import Job
from ...policies import Policy
from ...sql import Lane
from ...transitions.gates.holding import Claimed
from ...transitions.lease import lease_or_hold
from ...values.crashes import REPEATED_LOSSES, needs_own_turn
from ..claimed import ClaimedJob
from ..context import Context
from .paused import PAUSED_MAX_AGE
from .task_search import TaskSearch

logger = logging.getLogger("django_nobroker")

# Orphaned leases are jobs that are leased in this worker's name without its knowledge: the lease
# was committed, but the connection broke before the answer came. After a break, check for them 60
# times, at least a second apart: a claim that waits for a table lock may commit much later.
ORPHAN_CHECKS = 60
ORPHANS_EVERY = 1.0
# The policy of a queue without a handler.
NO_POLICY = Policy()
# After holding jobs, a poll searches the lane for other tasks in up to 10 windows of 5,000 jobs.
LOOK_AHEAD_WINDOW = 5000
LOOK_AHEAD_WINDOWS = 10


class NeedsFreeSlot(Exception):
    """The next job is never prefetched: it is in an isolated lane, or on its last attempt.

    A crash while it waits for its last attempt would make it a dead letter that never ran.
    """


class HasHeldJobs(Exception):
    """A claim has held jobs of a paused or throttled task, and their lane needs another poll.

    The round of that poll may admit a throttled job, or one that waited for a held job's keys.
    """


class Leases:
    """Sends a worker's claims, on the caller's connection."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._alias = context.alias
        self._lanes = context.lanes
        self._handlers = context.handlers
        self._claimed_jobs = context.claimed_jobs
        self._search = TaskSearch(context.alias)
        # Whether this poll has not searched a lane for tasks to its end.
        self.has_more_to_search = False
        # The lanes that have ended a poll with HasHeldJobs since one last ran to its end.
        self._polled_again: set[Lane] = set()
        self._has_ended_early = False
        # Up to where the backlog in a lane was found to have only jobs that will be held.
        self._searched: dict[Lane, sql.Watermark] = {}
        self._searched_for: set[str] = set()
        # Whether the last claim got as many jobs as it asked for, and when it was sent.
        self._is_in_backlog = False
        self._sent_at = 0.0
        # How many searches for orphaned leases are left, and when the next one is due.
        self._orphan_checks = 0
        self._orphan_check_at = 0.0

    def begin_poll(self) -> None:
        """Prepare for the claims of one poll."""
        self.has_more_to_search = False
        if not self._has_ended_early:
            self._polled_again.clear()
        self._has_ended_early = False
        self._release_orphans()

    def take(self, lane: Lane, count: int) -> list[Job]:
        """Lease up to `count` jobs of a lane into the claimed jobs.

        Raises NeedsFreeSlot if the first job may not be prefetched, and HasHeldJobs if later lanes
        have to wait for the next poll.
        """
        if self._waits_for_turn(lane):
            # The claimer is woken when the other job is settled.
            return []
        if is_stuck := self._lanes.was_unclaimable(lane):
            self._search.expect_payloads(lane)
        jobs, held = self._lease(lane, count)
        if held:
            return self._take_after_holding(lane, count, Claimed(jobs, held))
        self._searched.pop(lane, None)
        if not jobs and self._search.is_unfinished(lane):
            self.has_more_to_search = True
        elif not jobs:
            self._lanes.mark_unclaimable(lane)
            # Usually another worker was faster. The next poll will tell, if there is one.
            if is_stuck or self._context.options.stops_when_idle:
                self._log_missing_handler(lane)
        return jobs

    def _take_after_holding(self, lane: Lane, count: int, claimed: Claimed) -> list[Job]:
        """Fill the rest of a claim that has held jobs, or keep its slots from later lanes."""
        jobs, is_searched = claimed.jobs, True
        if not lane.isolated:
            jobs, is_searched = self._look_ahead(lane, count, claimed)
        if len(jobs) == count:
            return jobs
        self.has_more_to_search = True
        # Only once, or a steady stream of held jobs would starve the later lanes.
        if not is_searched or lane not in self._polled_again:
            self._poll_again(lane)
        return jobs

    def _poll_again(self, lane: Lane) -> NoReturn:
        self.has_more_to_search = True
        self._has_ended_early = True
        self._polled_again.add(lane)
        raise HasHeldJobs

    def _look_ahead(self, lane: Lane, count: int, claimed: Claimed) -> tuple[list[Job], bool]:
        """Lease from behind the jobs that are yet to be held: reading is faster than holding.

        Return all jobs of the claim, and whether the search has reached the end of the lane.
        """
        jobs, held = claimed
        for _ in range(LOOK_AHEAD_WINDOWS):
            claim = self._claim_for(lane, count - len(jobs))
            if claim is None or not claim.count:
                break
            since, until = self._next_window(lane)
            found = self._send(replace(claim, since=since, until=until, without=sorted(held)))
            # The next claim will probably hold jobs too, and `continue_backlog` can't look ahead.
            self._is_in_backlog = False
            jobs = jobs + found.jobs
            held |= found.held
            if found.held or len(jobs) == count:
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
        connection = connections[self._alias]
        dialect = sql.dialect(connection)
        task_gates = set(self._context.paused.controls.task_gates)
        if task_gates != self._searched_for:
            # A task that has been resumed may have jobs in the parts that were searched.
            self._searched.clear()
            self._searched_for = task_gates
        marks = [self._searched.get(lane)]
        if dialect.index_keeps_leased:
            marks.append(self._lanes.reader.watermarks[lane])
        since = max(filter(None, marks), default=None)
        return since, dialect.mark_ahead(connection, lane, since, LOOK_AHEAD_WINDOW)

    def _waits_for_turn(self, lane: Lane) -> bool:
        """Return whether a lane's first job must not start beside the isolated jobs held here."""
        if lane.lease_losses < REPEATED_LOSSES or not self._claimed_jobs.has_isolated:
            return False
        if self._claimed_jobs.has_isolated_on_last_attempt:
            return True
        if (claim := self._claim_for(lane, 1)) is None:
            return False
        connection = connections[self._alias]
        due = sql.dialect(connection).due(connection, claim)
        first = due.values_list("attempts", "max_attempts")[:1]
        return any(needs_own_turn(lane.lease_losses, *attempts) for attempts in first)

    def continue_backlog(self, room: int) -> bool:
        """Lease from the lane that the last scan put first; return whether any job was leased.

        In a backlog, the lanes and the pauses rarely change. The claim checks that they haven't, so
        that it is the only statement.
        """
        is_in_backlog, self._is_in_backlog = self._is_in_backlog, False
        if is_in_backlog and monotonic() - self._sent_at > PAUSED_MAX_AGE:
            # A pause may have come at the very end of a long job.
            self._context.paused.expire()
        if not (is_in_backlog and sql.dialect(connections[self._alias]).checks_seen):
            return False
        seen, lane = self._lanes.reader.seen, self._lanes.first()
        if seen is None or lane is None or lane not in seen.due or lane in self._search:
            return False
        # The scan was quick, so the start of the lane is too, and no watermark is needed.
        claim = self._claim_for(lane, room)
        jobs, held = Claimed([]) if claim is None else self._send(replace(claim, seen=seen))
        if len(jobs) < room:
            self._lanes.expire()
            self._context.paused.expire()
        if held and not jobs:
            self._poll_again(lane)
        return bool(jobs)

    def _lease(self, lane: Lane, count: int) -> Claimed:
        if lane.isolated and not self._claimed_jobs.reserve_isolated():
            raise NeedsFreeSlot
        if (claim := self._claim_for(lane, count)) is None:
            return Claimed([])
        since, until = self._lanes.reader.watermarks[lane], None
        # Only tasks can run, which may be far apart: they are searched for piece by piece. That is
        # not worth a query in a lane that was empty until a notification named it.
        is_search = not claim.payloads and lane.begins_at is not None
        if is_search:
            since, until = self._search.window(lane, since)
        elif claim.payloads:
            self._search.forget(lane)
        claim = replace(claim, since=since, until=until)
        claimed = self._send(claim)
        if claimed.jobs or claimed.held:
            if is_search:
                self._search.found(lane, until)
            return claimed
        if not claim.free and self._is_last_attempt(claim):
            self._claimed_jobs.prefetch.reset()
            raise NeedsFreeSlot
        if is_search:
            self._search.found_none(lane, until)
        return claimed

    def _claim_for(self, lane: Lane, count: int) -> sql.Claim | None:
        """Return the claim of a lane's first jobs, or None if this worker can run none of them."""
        handler = self._handlers.of_queue(lane.queue)
        if handler is None and not tasks.can_run():
            return None
        return sql.Claim(
            lane,
            count,
            self._context.process.identity,
            self._context.queue_options(lane.queue).visibility_timeout,
            payloads=handler is not None,
            tasks=tasks.can_run(),
            free=max(0, self._context.options.concurrency - self._claimed_jobs.unfinished),
            large=False,
            policy=NO_POLICY if handler is None else handler.policy,
            traced=telemetry.is_on(),
        )

    def _send(self, claim: sql.Claim) -> Claimed:
        """Lease jobs, and add them to the claimed jobs."""
        lane, self._sent_at = claim.lane, monotonic()
        handler = self._handlers.of_queue(lane.queue)
        options, deadline = self._context.queue_options(lane.queue), self._sent_at + claim.seconds
        jobs, held = self._lease_or_hold(claim)
        self._is_in_backlog = len(jobs) == claim.count
        claimed = [
            ClaimedJob(job, None if job.task else handler, options, deadline) for job in jobs
        ]
        for one in claimed:
            one.log_buffer = self._context.logs
        self._claimed_jobs.add(claimed, isolated=lane.isolated)
        if jobs:
            self._record(lane, jobs)
        return Claimed(jobs, held)

    def _lease_or_hold(self, claim: sql.Claim) -> Claimed:
        task_gates = self._context.paused.controls.task_gates
        if not task_gates:
            return Claimed(transitions.lease(self._alias, claim))
        claimed = lease_or_hold(self._alias, claim, task_gates)
        if claimed.held:
            self._note_held(claim.lane)
        return claimed

    def _note_held(self, lane: Lane) -> None:
        """Poll again at once, with a round for the held jobs. Other queues get their turn first."""
        self._lanes.mark_served(lane)
        self._context.admitter.note_gates()
        self._context.admitter.request()
        self._context.work_event.wake()

    def _is_last_attempt(self, claim: sql.Claim) -> bool:
        connection = connections[self._alias]
        return sql.dialect(connection).is_last_attempt(connection, claim)

    def _record(self, lane: Lane, jobs: Sequence[Job]) -> None:
        """Count leased jobs, and adjust the size and the start of the next claims."""
        self._context.counters.leased(len(jobs))
        if [job for job in jobs if job.attempts >= job.max_attempts]:
            # Such jobs are leased into free slots only.
            self._claimed_jobs.prefetch.reset()
        else:
            self._claimed_jobs.prefetch.claimed(len(jobs))
        self._lanes.reader.watermarks.taken(lane, jobs[-1])
        self._lanes.mark_served(lane)
        logger.debug("Leased %s job(s) from queue %s.", len(jobs), lane.queue)

    def _log_missing_handler(self, lane: Lane) -> None:
        """Log once that the payload jobs of a queue wait for a handler; tasks need none."""
        # A lane that only a notification has named is empty because another worker was faster.
        if lane.begins_at is not None and self._handlers.is_missing(lane.queue):
            first = lane.jobs(self._alias).filter(available_at__lte=Now())
            if first.values_list("task", flat=True).first() == "":
                self._handlers.log_missing(lane.queue)

    def connection_lost(self) -> None:
        """Search for orphaned leases: a claim may have been committed without an answer."""
        self._orphan_checks = ORPHAN_CHECKS
        self._orphan_check_at = monotonic()

    def _release_orphans(self) -> None:
        """After a lost connection, release jobs leased to this worker without its knowledge."""
        if self._orphan_checks and monotonic() >= self._orphan_check_at:
            identity = self._context.process.identity
            transitions.release_orphans(self._alias, identity, self._claimed_jobs.has_lease)
            # Count checks, not seconds: one long wait for a lock could use up all the time.
            self._orphan_checks -= 1
            self._orphan_check_at = monotonic() + ORPHANS_EVERY
