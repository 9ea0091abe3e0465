"""The polling loop: leases jobs lane by lane, hands them to the runners, and waits for more.

Each job is recorded as claimed as soon as its lease is known, so an error later in the same poll
loses none.

A poll reads the lanes and the controls, and then claims. In a backlog they rarely change, so the
next poll only claims, on condition that they haven't. If that yields nothing, it reads them again.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from django.db import connections
from django.db.models import Q

from .. import sql, tasks, transitions
from ..clock import Now, monotonic
from ..consuming.leasing import lease_lanes
from ..integrations import telemetry
from ..models import Job, State
from ..policies import Policy
from ..sql import Lane
from .claimed import ClaimedJob
from .context import Context
from .dispatcher import SignalDispatcher
from .lanes import PAUSED_MAX_AGE
from .listener import BaseListener
from .options import WorkerOptions
from .runtime.connection import STATEMENT_ERRORS, Unreachable, WorkerConnection
from .runtime.system import resident_bytes
from .runtime.watchdog import waiting
from .scans import TaskScans

logger = logging.getLogger("django_nobroker")

# With --burst a worker does not stop if a job becomes due within this many seconds.
MOMENT = 0.01
# Scan at most this many delayed jobs per lane for a pending retry.
RETRY_SCAN_LIMIT = 1000
# Orphaned leases are jobs that are leased in this worker's name without its knowledge: the lease
# was committed, but the connection broke before the answer came. After a break, check for them 60
# times, at least a second apart: a claim that waits for a table lock may commit much later.
ORPHAN_CHECKS = 60
ORPHANS_EVERY = 1.0

# Seconds between two polls of an idle worker, alone and beside others, unless --poll-interval is
# given. The second pair is for workers that something wakes when there are new jobs.
POLL_INTERVALS = 0.1, 0.4
NOTIFIED_INTERVALS = 0.4, 0.8
# Seconds until the first poll after there was work; doubled with each poll that finds nothing.
FIRST_INTERVAL = 0.005
# Seconds to wait after a failed poll.
REFUSED_PAUSE = 1.0

MEBIBYTE = 1024 * 1024
# Seconds between two measurements of the memory.
MEMORY_EVERY = 1.0

Submit = Callable[..., None]
# The policy of a queue without a handler.
NO_POLICY = Policy()


class NeedsFreeSlot(Exception):
    """The next job is never prefetched: it is in an isolated lane, or on its last attempt.

    A crash while it waits for its last attempt would make it a dead letter that never ran.
    """


class Claimer:
    """Turns free slots into leased jobs. All its methods use the caller's connection."""

    def __init__(
        self, context: Context, dispatcher: SignalDispatcher, listener: BaseListener | None = None
    ) -> None:
        self.alias = context.alias
        self.lanes = context.lanes
        self._context = context
        self._options = context.options
        self._handlers = context.handlers
        self._claimed_jobs = context.claimed_jobs
        self._dispatcher = dispatcher
        self._listener = listener or BaseListener()
        self._scans = TaskScans(context.alias)
        self._stop_conditions = StopConditions(context.options, self)
        self._interval = self._poll_interval
        # Whether the last poll has not scanned a lane to its end.
        self.has_more_to_scan = False
        # Whether the last claim got as many jobs as it asked for, and when it was sent.
        self._is_in_backlog = False
        self._sent_at = 0.0
        # How many searches for orphaned leases are left, and when the next one is due.
        self._orphan_checks = 0
        self._orphan_check_at = 0.0

    def run(self, submit: Submit) -> None:
        """Poll until the worker stops, and pass each leased job to `submit`."""
        shared = self._context.shared if self._options.concurrency == 1 else None
        db = WorkerConnection(self._context.alias, shared)
        while not self._context.is_stopping:
            self._poll(db, submit)
        db.close()

    def stop_if_due(self, busy: bool) -> None:
        """Stop the worker if it has reached one of its limits."""
        if self._context.options.burst and not self._context.has_ticked:
            # The maintenance thread may be about to enqueue periodic jobs. Until then only the
            # limits of time and memory count.
            busy = True
        reason = self._stop_conditions.reached(busy=busy, leased=self._context.counters.taken)
        if reason is not None and not self._context.is_stopping:
            logger.info("Worker stopping: %s.", reason)
            self._context.stop()

    def seconds_to_next_poll(self) -> float:
        """Return the seconds until the next poll: the poll interval, or until a job is due."""
        next_due = self._context.lanes.next_due()
        interval = min(self._interval, self._context.admitter.seconds_to_next())
        # Back off gradually: more jobs often follow soon, and may come without a notification.
        self._interval = min(2 * self._interval, self._longest_interval())
        return interval if next_due is None else min(interval, next_due)

    def _poll(self, db: WorkerConnection, submit: Submit) -> None:
        """Lease jobs and give them to the runners; then wait, unless there may be more."""
        try:
            batch = db.run(self.claim)
            self.hand_out(batch, submit)
            has_new_handler = self._context.handlers.import_missing()
            busy = bool(batch) or has_new_handler or len(self._context.claimed_jobs) > 0
            if busy:
                self.stop_if_due(busy=True)
            else:
                db.run(lambda: self.stop_if_due(busy=False))
        except Unreachable:
            self.connection_lost()
            # These were leased before the connection broke.
            self.hand_out(self._context.claimed_jobs.take_new(), submit)
            # Check only the time and memory limits, which need no database.
            self.stop_if_due(busy=True)
            self._context.work_event.wait(db.retry_delay)
            return
        except STATEMENT_ERRORS as error:
            logger.error("Polling for jobs failed: %s. Retrying.", type(error).__name__)
            self.hand_out(self._context.claimed_jobs.take_new(), submit)
            self.stop_if_due(busy=True)
            time.sleep(REFUSED_PAUSE)
            return
        if batch or self.has_more_to_scan:
            self._interval = min(FIRST_INTERVAL, self._poll_interval)
        if has_new_handler:
            self._context.lanes.retry_empty()
        elif not batch and not self._context.is_stopping:
            seconds = self.seconds_to_next_poll()
            with waiting():
                self._context.work_event.wait(seconds)
            self._context.lanes.expire_after_wait()

    def hand_out(self, batch: Sequence[ClaimedJob], submit: Submit) -> None:
        """Submit the jobs. Once stopping, leave them for release."""
        if batch and not self._context.is_stopping:
            submit(*batch)
            # Release the GIL, so that a runner starts immediately.
            time.sleep(0)

    def claim(self) -> list[ClaimedJob]:
        """Lease up to `room()` jobs, from the first lanes that have any.

        Return all jobs that no runner was given yet, also those of a poll that failed half-way.
        """
        self.has_more_to_scan = False
        self._claimed_jobs.begin_poll()
        self._release_orphans()
        self._context.admitter.admit()
        room = self.room()
        if not room or self._continue_backlog(room) or self._lease_from_due(room):
            self._claimed_jobs.end_poll()
        if room and self._claimed_jobs.unfinished < self._options.concurrency:
            self._context.admitter.note_free()
        self._context.admitter.watch(self._claimed_jobs.new)
        return self._claimed_jobs.take_new()

    def room(self) -> int:
        """Return how many jobs to lease now: for the free slots, and some to prefetch."""
        # The worker may have been stopped while this poll waited for the connection.
        if self._context.is_stopping or self._dispatcher.is_behind:
            return 0
        room, most = self._claimed_jobs.room(), self._options.max_jobs
        return max(0, room if most is None else min(room, most - self._context.counters.taken))

    def connection_lost(self) -> None:
        """Search for orphaned leases: a claim may have been committed without an answer."""
        self._orphan_checks = ORPHAN_CHECKS
        self._orphan_check_at = monotonic()

    def has_due(self) -> bool:
        """Return whether there is a job to lease now or in a moment.

        Lanes that gave no job at the last poll do not count: other transactions may lock the jobs.
        """
        admitter = self._context.admitter
        if self._has_due_lane() or admitter.has_work():
            return True
        # Another worker may have admitted a job between those two checks.
        return admitter.is_active and self._has_due_lane()

    def _has_due_lane(self) -> bool:
        return self.has_more_to_scan or any(
            not self.lanes.was_empty(lane) for lane in self.lanes.due_within(MOMENT)
        )

    def has_due_or_retry(self) -> bool:
        """Return whether there is a job to lease, or one that waits for a retry."""
        # In this order: a retry that becomes due between the two queries is seen by the second.
        return any(map(self._has_retry, self.lanes.due_within(math.inf))) or self.has_due()

    def has_leased(self) -> bool:
        """Return whether any worker has leased a job that this one could run."""
        leased = Job.objects.using(self.alias).filter(state=State.LEASED)
        queues = [
            queue
            for queue in leased.order_by().values_list("queue", flat=True).distinct()
            if self._options.serves(queue) and queue not in self._context.paused
        ]
        ours = Q(queue__in=[queue for queue in queues if self._handlers.is_served(queue)], task="")
        if tasks.can_run():
            ours |= Q(queue__in=queues) & ~Q(task="")
        return bool(leased.filter(ours).order_by("lease_expires_at").values_list("pk")[:1])

    def _continue_backlog(self, room: int) -> bool:
        """Lease with a single statement, if the last scan is still true; return whether any was."""
        is_in_backlog, self._is_in_backlog = self._is_in_backlog, False
        if is_in_backlog and monotonic() - self._sent_at > PAUSED_MAX_AGE:
            # A pause may have come at the very end of a long job.
            self._context.paused.expire()
        if not (is_in_backlog and sql.dialect(connections[self.alias]).checks_seen):
            return False
        seen, lane = self._context.lane_reader.seen, self.lanes.first()
        if seen is None or lane is None or lane not in seen.due or lane in self._scans:
            return False
        # The scan was quick, so the start of the lane is too, and no watermark is needed.
        claim = self._claim_for(lane, room)
        jobs = [] if claim is None else self._send(replace(claim, seen=seen))
        if len(jobs) < room:
            self.lanes.expire()
            self._context.paused.expire()
        return bool(jobs)

    def _lease_from_due(self, room: int) -> bool:
        """Lease up to `room` jobs; return False if the next one has to wait for a free slot.

        Stop at that job: one from a later lane would take the slot that it waits for.
        """
        lanes = self._context.paused.leave_out(self.lanes.due())

        def lease(lane: Lane, wanted: int) -> list[Job]:
            jobs = self._lease(lane, wanted)
            # A queue without a handler is scanned for tasks, which may take several polls.
            if not jobs and self._scans.is_unfinished(lane):
                self.has_more_to_scan = True
            elif not jobs:
                self.lanes.mark_empty(lane)
                self._log_missing_handler(lane)
            return jobs

        try:
            count = sum(map(len, lease_lanes(lanes, room, lease)))
        except NeedsFreeSlot:
            return False
        if lanes and count < room:
            self.lanes.expire()
        return True

    def _lease(self, lane: Lane, count: int) -> list[Job]:
        """Lease up to `count` jobs of a lane into the claimed jobs.

        Raises NeedsFreeSlot if the first job may not be prefetched.
        """
        if lane.isolated and not self._claimed_jobs.reserve_isolated():
            raise NeedsFreeSlot
        if (claim := self._claim_for(lane, count)) is None:
            return []
        since, until = self._context.watermarks[lane], None
        # Only tasks can run, which may be far apart: they are searched for piece by piece. That is
        # not worth a query in a lane that was empty until a notification named it.
        is_scan = not claim.payloads and lane.begins_at is not None
        if is_scan:
            since, until = self._scans.window(lane, since)
        claim = replace(claim, since=since, until=until)
        if jobs := self._send(claim):
            return jobs
        if not claim.free and self._is_last_attempt(claim):
            self._claimed_jobs.prefetch.reset()
            raise NeedsFreeSlot
        if is_scan:
            self._scans.found_none(lane, until)
        return []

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
            free=max(0, self._options.concurrency - self._claimed_jobs.unfinished),
            large=False,
            policy=NO_POLICY if handler is None else handler.policy,
            traced=telemetry.is_on(),
        )

    def _send(self, claim: sql.Claim) -> list[Job]:
        """Lease jobs, and add them to the claimed jobs."""
        lane, self._sent_at = claim.lane, monotonic()
        handler = self._handlers.of_queue(lane.queue)
        options, deadline = self._context.queue_options(lane.queue), self._sent_at + claim.seconds
        jobs = transitions.lease(self.alias, claim)
        self._is_in_backlog = len(jobs) == claim.count
        claimed = [
            ClaimedJob(job, None if job.task else handler, options, deadline) for job in jobs
        ]
        self._claimed_jobs.add(claimed, isolated=lane.isolated)
        if jobs:
            self._record(lane, jobs)
        return jobs

    def _is_last_attempt(self, claim: sql.Claim) -> bool:
        connection = connections[self.alias]
        return sql.dialect(connection).is_last_attempt(connection, claim)

    def _record(self, lane: Lane, jobs: Sequence[Job]) -> None:
        """Count leased jobs, and adjust the size and the start of the next claims."""
        self._context.counters.leased(len(jobs))
        if [job for job in jobs if job.attempts >= job.max_attempts]:
            # Such jobs are leased into free slots only.
            self._claimed_jobs.prefetch.reset()
        else:
            self._claimed_jobs.prefetch.claimed(len(jobs))
        self._context.watermarks.taken(lane, jobs[-1])
        self.lanes.mark_served(lane)
        logger.debug("Leased %s job(s) from queue %s.", len(jobs), lane.queue)

    def _release_orphans(self) -> None:
        """After a lost connection, release jobs leased to this worker without its knowledge."""
        if self._orphan_checks and monotonic() >= self._orphan_check_at:
            identity = self._context.process.identity
            transitions.release_orphans(self.alias, identity, self._claimed_jobs.has_lease)
            # Count checks, not seconds: one long wait for a lock could use up all the time.
            self._orphan_checks -= 1
            self._orphan_check_at = monotonic() + ORPHANS_EVERY

    def _log_missing_handler(self, lane: Lane) -> None:
        """Log once that the payload jobs of a queue wait for a handler; tasks need none."""
        if self._handlers.is_missing(lane.queue):
            first = lane.jobs(self.alias).filter(available_at__lte=Now())
            if first.values_list("task", flat=True).first() == "":
                self._handlers.log_missing(lane.queue)

    def _longest_interval(self) -> float:
        dialect = sql.dialect(connections[self._context.alias])
        if dialect.active_interval is None or not self._context.claimed_jobs.is_recently_active:
            return self._poll_interval
        return min(dialect.active_interval, self._poll_interval)

    @property
    def _poll_interval(self) -> float:
        if self._context.options.poll_interval is not None:
            return self._context.options.poll_interval
        intervals = NOTIFIED_INTERVALS if self._listener.is_listening else POLL_INTERVALS
        return intervals[self._context.peers.has_others]

    def _has_retry(self, lane: Lane) -> bool:
        """Return whether a job that this worker could run waits for a retry, of the next 1,000."""
        delayed = (
            lane.jobs(self.alias).filter(available_at__gt=Now()).values_list("attempts", "task")
        )
        return any(
            attempts > 0 and (tasks.can_run() if task else self._handlers.is_served(lane.queue))
            for attempts, task in delayed[:RETRY_SCAN_LIMIT]
        )


class StopConditions:
    """Checked after every poll."""

    def __init__(self, options: WorkerOptions, claimer: Claimer) -> None:
        self._options = options
        self._claimer = claimer
        self._began = monotonic()
        self._busy_at = self._began
        self._measured_at = 0.0

    def reached(self, *, busy: bool, leased: int) -> str | None:
        """Return which limit has been reached, or None. `busy`: a job was leased, waits or runs."""
        now = monotonic()
        options = self._options
        if busy:
            self._busy_at = now
        if options.max_time is not None and now - self._began >= options.max_time:
            return f"{options.max_time:g} s elapsed"
        if self._exceeds_memory(now):
            return f"over {options.max_memory:g} MiB of memory in use"
        if busy:
            return None
        if options.max_jobs is not None and leased >= options.max_jobs:
            return f"{leased} jobs done"
        if options.burst:
            return None if self._claimer.has_due() else "no jobs are due"
        return self._idle(now)

    def _idle(self, now: float) -> str | None:
        timeout = self._options.idle_timeout
        if timeout is None or now - self._busy_at < timeout:
            return None
        claimer = self._claimer
        # Check the leases twice, because a job may be reaped or leased between two queries.
        if claimer.has_leased() or claimer.has_due_or_retry() or claimer.has_leased():
            self._busy_at = now
            return None
        return f"idle for {timeout:g} s"

    def _exceeds_memory(self, now: float) -> bool:
        if self._options.max_memory is None or now - self._measured_at < MEMORY_EVERY:
            return False
        self._measured_at = now
        return resident_bytes() > self._options.max_memory * MEBIBYTE
