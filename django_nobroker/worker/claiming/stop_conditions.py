"""Stops a worker at --burst, --idle-timeout, --max-jobs, --max-time or --max-memory."""

from __future__ import annotations

import logging
import math

from django.db.models import Q

from ... import tasks
from ...db.clock import Now, monotonic
from ...models import BLOCKED_TIME, Job, State
from ...models.states import BLOCKED_NOW
from ...sql import WINDOW, Lane
from ..context import Context
from ..runtime.system import MEBIBYTE, resident_bytes
from .claim_sender import ClaimSender

logger = logging.getLogger("django_nobroker")

# With --burst a worker does not stop if a job becomes due within this many seconds.
MOMENT = 0.01
# Seconds between two measurements of the memory.
MEMORY_EVERY = 1.0


class StopConditions:
    """Checked after every poll. Queries the database only if the worker isn't busy."""

    def __init__(self, context: Context, sender: ClaimSender) -> None:
        self._context = context
        self._options = context.options
        self._handlers = context.handlers
        self._lanes = context.lanes
        self._sender = sender
        self._began = self._busy_at = monotonic()
        self._measured_at = 0.0
        # Whether the same command starts another process when this one ends.
        self.will_restart = False
        self._must_run_a_job = False

    def start_clock(self) -> None:
        """Count --max-time and --idle-timeout from now."""
        self._began = self._busy_at = monotonic()

    def check(self, *, busy: bool) -> None:
        """Stop the worker if it has reached one of its limits."""
        if self._context.options.burst and not self._context.has_ticked:
            # The maintenance thread may be about to enqueue periodic jobs. Until then only the
            # limits of time and memory count.
            busy = True
        # A worker isn't busy just after releasing the jobs that waited for a slow import.
        has_leased = self._context.counters.stats.leased > 0
        self._must_run_a_job = busy or has_leased or self.will_restart
        reason = self.reached(busy=busy, leased=self._context.counters.taken)
        if reason is not None and not self._context.is_stopping:
            logger.info("Worker stopping: %s.", reason)
            self._context.stop_at_limit()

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
            return f"{leased} job(s) processed"
        if options.burst:
            # In this order: a wait that ends between the two queries is seen by the second.
            return None if self._has_waiting_items() or self.has_due() else "no jobs are due"
        return self._idle(now)

    def _idle(self, now: float) -> str | None:
        timeout = self._options.idle_timeout
        if timeout is None or now - self._busy_at < timeout:
            return None
        # Check the leases twice, because a job may be reaped or leased between two queries.
        if self.has_leased() or self.has_due_or_retry() or self.has_leased():
            self._busy_at = now
            return None
        return f"idle for {timeout:g} s"

    def _exceeds_memory(self, now: float) -> bool:
        if self._options.max_memory is None or now - self._measured_at < MEMORY_EVERY:
            return False
        jobs = self._context.claimed_jobs
        # In this order: a released job is counted before it is removed.
        has_started = jobs.running or len(jobs) < self._context.counters.taken
        if self._must_run_a_job and not has_started:
            # None has started, so imports use the memory. The next process would do no better.
            return False
        self._measured_at = now
        return resident_bytes() > self._options.max_memory * MEBIBYTE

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
        return self._sender.has_more_to_search or any(
            not self._lanes.was_unclaimable(lane) for lane in self._lanes.due_within(MOMENT)
        )

    def _has_waiting_items(self) -> bool:
        """Return whether a job waits only for companions, of the next 1,000 in each lane."""
        if self._options.skips_waits:
            return False
        for lane in self._context.paused.leave_out(self._lanes.due_within(math.inf)):
            jobs = lane.jobs(self._context.alias).only("available_at", "gated", "metadata_text")
            scheduled = jobs.filter(available_at__gt=Now(), available_at__lt=BLOCKED_TIME)
            for later in (scheduled, jobs.filter(available_at__gt=BLOCKED_NOW)):
                if any(job.waits_for_companions for job in later[:WINDOW]):
                    return True
        return False

    def has_due_or_retry(self) -> bool:
        """Return whether there is a job to lease, or one that waits for a retry."""
        # In this order: a retry that becomes due between the two queries is seen by the second.
        return any(map(self._has_retry, self._lanes.due_within(math.inf))) or self.has_due()

    def has_leased(self) -> bool:
        """Return whether any worker has leased a job that this one could run."""
        leased = Job.objects.using(self._context.alias).filter(state=State.LEASED)
        queues = [
            queue
            for queue in leased.order_by().values_list("queue", flat=True).distinct()
            if self._options.serves(queue) and queue not in self._context.paused
        ]
        ours = Q(
            queue__in=[queue for queue in queues if self._handlers.is_served(queue)],
            task="",
        )
        if tasks.can_run():
            ours |= Q(queue__in=queues) & ~Q(task="")
        return bool(leased.filter(ours).order_by("lease_expires_at").values_list("pk")[:1])

    def _has_retry(self, lane: Lane) -> bool:
        """Return whether a job that this worker could run waits for a retry, of the next 1,000."""
        delayed = lane.jobs(self._context.alias).filter(available_at__gt=Now())
        return any(
            attempts > 0 and (tasks.can_run() if task else self._handlers.is_served(lane.queue))
            for attempts, task in delayed.values_list("attempts", "task")[:WINDOW]
        )
