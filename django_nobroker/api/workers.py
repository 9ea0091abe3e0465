"""Runs a worker's leasing, reporting and maintenance for HTTP clients, within their requests.

A lease is only its row and its token, so any web process can settle a job that another one leased.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any

from django.core.signals import setting_changed
from django.db import Error
from django.db.models.functions import Greatest
from django.dispatch import receiver

from .. import conf, events, sql, transitions
from ..conf import QueueOptions
from ..consuming.cleanups import DELIVERY, cleanups
from ..consuming.leasing import WorkerlessLeaser
from ..db.clock import Ahead, Now, TimeOr, monotonic
from ..events.counters import Counters
from ..exceptions import LeaseLost, RemoteError
from ..models import HEARTBEAT_EVERY, Attempt, Job, State, WorkerProcess
from ..policies import wait_after
from ..sql import table_version
from ..transitions import expiry, settle
from ..transitions.conflicts import retry_on_conflict
from ..values.failures import Failure
from .tokens import not_held

logger = logging.getLogger("django_nobroker")

DEFAULT_LEASE = 60.0
# Seconds between two polls of an empty queue, and between two scans for expired leases.
POLL_INTERVAL = 0.25
EXPIRY_INTERVAL = 10.0
# A client that sends nothing for this many seconds is offline, however long its lease.
MAX_SILENCE = 86400.0
# The charts' counts are saved at most this many times a second. Further outcomes are added to the
# next write.
CHART_WRITES = 10


class Throttle:
    """Allows something up to `times` times in each period of `seconds`."""

    def __init__(self, seconds: float, times: int = 1) -> None:
        self._seconds = seconds
        self._times = times
        self._left = 0
        self._until = -math.inf

    def allows(self) -> bool:
        """Return whether to do it now. Threads that race may exceed the limit slightly."""
        if (now := monotonic()) >= self._until:
            self._until, self._left = now + self._seconds, self._times
        self._left -= 1
        return self._left >= 0

    def reset(self) -> None:
        """Begin a new period."""
        self._until = -math.inf


class RemoteWorker(WorkerlessLeaser):
    """All workers of one client for one queue, as this process sees them."""

    leases_tasks = False

    def __init__(self, client: str, queue: str) -> None:
        super().__init__(queue)
        self.client = client
        self.identity = f"{WorkerProcess.HTTP}{client}:{queue}"
        # Shared by the claims that are waiting.
        self.polls = Throttle(POLL_INTERVAL)
        self._scans = Throttle(POLL_INTERVAL)
        self._expiries = Throttle(EXPIRY_INTERVAL)
        self._cleanups = [(cleanup, Throttle(cleanup.every)) for cleanup in (*cleanups(), DELIVERY)]
        self._heartbeats = Throttle(HEARTBEAT_EVERY)
        self._up_until = -math.inf
        self._counters = Counters()
        self._chart_writes = Throttle(1.0, CHART_WRITES)
        self._chart_lock = threading.Lock()
        self._is_new = True
        self._refusal: str | None = None

    @property
    def alias(self) -> str:
        return sql.database()

    @property
    def options(self) -> QueueOptions:
        return conf.current().options(self.queue)

    # Requests

    def claim(self, seconds: float) -> Job | None:
        """Lease the next due job, or return None."""
        alias = self.alias
        if self._is_new:
            table_version.claim(alias)
            self._is_new = False
        jobs = retry_on_conflict(
            alias,
            lambda: self.lease(alias, self.options, count=1, seconds=seconds, holder=self.identity),
        )
        if not jobs:
            self._write_charts()
            return None
        # The queue may have more jobs, so let the next waiting claim poll at once.
        self.polls.reset()
        self._heartbeat(seconds)
        return jobs[0]

    def ack(self, job: Job) -> None:
        """Mark a job as done."""
        self._settle(settle.acked(job, forget=self.options.keep_done == 0))

    def fail(self, job: Job, message: str, *, retry_in: float | None, dead: bool) -> float | None:
        """Record a failed attempt; return the seconds until the retry, or None if there is none."""
        failure = Failure.remote(message)
        if retry_in is None:
            retry_in = wait_after(self.options.backoff, job.attempts)
        outcome = settle.rejected(job, failure) if dead else settle.nacked(job, failure, retry_in)
        self._settle(outcome, RemoteError(failure.message))
        return outcome.values.get("delay")

    def extend(self, job: Job, seconds: float) -> None:
        """Make a lease end `seconds` from now."""
        if not retry_on_conflict(self.alias, lambda: settle.extend(self.alias, [(job, seconds)])):
            raise not_held(job.id)
        self._heartbeat(seconds)

    def release(self, job: Job) -> None:
        """Put a job back without using up an attempt."""
        if not self._apply(settle.released(job)):
            raise not_held(job.id)

    def _apply(self, outcome: settle.Settlement) -> bool:
        return bool(retry_on_conflict(self.alias, lambda: settle.apply(self.alias, [outcome])))

    def _settle(self, outcome: settle.Settlement, error: Exception | None = None) -> None:
        job, now = outcome.job, datetime.now(UTC)
        seconds = max(0.0, (now - (job.leased_at or now)).total_seconds())
        if not self._apply(outcome):
            if not self._is_repeated(job):
                event = events.Event(job, outcome, error, seconds, is_lost=True)
                event.is_cancelled = settle.is_cancelled(self.alias, job)
                events.report([event])
            raise not_held(job.id)
        reported = [events.Event(job, outcome, error, seconds)]
        self._counters.count(reported)
        if self._chart_writes.allows():
            self._write_charts()
        events.report(reported)

    def _is_repeated(self, job: Job) -> bool:
        """Return whether the client itself has ended this lease, and so has not lost it."""
        attempts = Attempt.objects.using(self.alias).filter(job=job.id, fence=job.lease_fence)
        expired = attempts.filter(error_class=Failure.of(LeaseLost()).error_class)
        return job.state != State.CANCELLED and not expired.exists()

    # Housekeeping

    def runs_in(self, alias: str, environments: Sequence[str]) -> bool:
        refusal = table_version.refusal(alias, environments)
        if refusal not in (None, self._refusal):
            logger.warning("%s", refusal)
        self._refusal = refusal
        return refusal is None

    def maintain(self, alias: str, options: QueueOptions) -> None:
        self._heartbeat()
        if self._scans.allows() and transitions.queues_with_expired(alias, [self.queue]):
            # The protocol gives HTTP leases no grace period. Other workers' leases keep theirs.
            with suppress(transitions.HeldUp):
                transitions.reap(
                    alias,
                    lambda name: options,
                    in_touch=math.inf,
                    queues=[self.queue],
                    holder_prefix=WorkerProcess.HTTP,
                    report=events.report_and_count,
                )
        super().maintain(alias, options)
        if self._expiries.allows():
            self._cancel_expired()
        self._clean_up()

    def _cancel_expired(self) -> None:
        """Cancel expired jobs that no claim reaches, because their queue is paused or behind."""
        with self._best_effort("cancel expired jobs"):
            for lane in self._due_lanes(self.alias):
                expiry.sweep(self.alias, lane, self.options.handler_policy().expires)

    def _clean_up(self) -> None:
        for cleanup, throttle in self._cleanups:
            with self._best_effort("delete old rows"):
                if throttle.allows() and cleanup.run(self.alias):
                    # There may be more, for the next request.
                    throttle.reset()

    def _heartbeat(self, lease: float = 0.0) -> None:
        """Show this worker as up, at least until a lease of this many seconds ends."""
        now, lease = monotonic(), min(lease, MAX_SILENCE)
        if not self._heartbeats.allows() and now + lease <= self._up_until:
            return
        self._up_until = max(self._up_until, now + lease + HEARTBEAT_EVERY)
        until = Ahead(lease + HEARTBEAT_EVERY)
        row = WorkerProcess.objects.using(self.alias).filter(identity=self.identity)
        with self._best_effort("record a heartbeat"):
            defaults = {"name": self.client, "queues": self.queue, "concurrency": 0}
            row.get_or_create(identity=self.identity, defaults=defaults)
            row.update(
                heartbeat_at=Now(), quiet_until=Greatest(TimeOr("quiet_until", until), until)
            )

    def _write_charts(self) -> None:
        with self._chart_lock, self._best_effort("update the charts"):
            # No identity: processes share the worker's row, so it cannot number their batches.
            self._counters.write(self.alias, identity="")

    @contextmanager
    def _best_effort(self, action: str) -> Iterator[None]:
        """Log a database error, which must not fail a request that has leased or settled a job."""
        try:
            yield
        except Error as error:
            name, extra = type(error).__name__, {"queue": self.queue}
            logger.warning("Worker %s could not %s: %s.", self.identity, action, name, extra=extra)


remote_worker = cache(RemoteWorker)


@receiver(setting_changed)
def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting == "NOBROKER":
        remote_worker.cache_clear()
