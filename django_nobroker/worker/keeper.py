"""Renews the leases of this worker, and does its chores.

It has a thread and a connection of its own, so no handler or commit holds it up, except through
SQLite's write lock. Each turn of its loop, a beat, renews leases and then runs the due chores, so
a chore's statements must be short.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from .. import transitions
from ..clock import monotonic
from ..logs import about
from ..models import WorkerProcess
from ..reports.waiting import LONG_RUN
from ..sql import formats
from ..transitions import settle
from .announcer import Announcer
from .chores import (
    CancelExpired,
    ChartMinutes,
    DeclareSchedules,
    ForgetMinutes,
    ForgetWorkers,
    Heartbeat,
    Prune,
    PruneSteps,
    Reap,
    RunSchedules,
    visibility_timeouts,
)
from .context import Context
from .held import Held, Lease, Phase
from .runtime.link import STATEMENT_ERRORS, Link, Unreachable
from .runtime.standstill import waiting

logger = logging.getLogger("django_nobroker")

# A lease is renewed when less than two thirds of it are left.
RENEW_BELOW = 2 / 3
# The keeper checks all leases 4 times within the shortest visibility timeout, and at least once a
# second.
BEATS_PER_TIMEOUT = 4
LONGEST_BEAT = 1.0
# Seconds for which it tries to sign off, less than the main thread waits for it, and the pause
# between two tries.
SIGN_OFF_FOR = 4.0
SIGN_OFF_PAUSE = 0.2


class Keeper:
    """Renews leases, and then does the chores that are due. What fails is tried again."""

    def __init__(self, context: Context, announcer: Announcer) -> None:
        self._context = context
        self._alias = context.alias
        self._stopped = threading.Event()
        # The last value of `PausedQueues.refusal`, so that only changes are logged.
        self._refusal: str | None = None
        self._long_running: set[Held] = set()
        self.link = Link(context.alias, "keeper")
        self.reap = Reap(context, self.link, announcer)
        self.schedules = RunSchedules(context, self.link, announcer)
        self.chores = (
            self.reap,
            CancelExpired(context, self.link),
            Prune(context, self.link),
            PruneSteps(context, self.link),
            Heartbeat(context, self.link),
            ForgetWorkers(context, self.link),
            ForgetMinutes(context, self.link),
            ChartMinutes(context, self.link),
            DeclareSchedules(context, self.link),
            self.schedules,
        )

    def run(self) -> None:
        """Beat until stopped; then flush the chart counts and remove this worker's row."""
        while not self._is_stopped_within(self.beat()):
            pass
        until = monotonic() + SIGN_OFF_FOR
        while not self._try_to_sign_off():
            if monotonic() > until:
                logger.warning("Worker %s could not deregister.", self._context.process.identity)
                break
            time.sleep(SIGN_OFF_PAUSE)
        self.link.close()

    def stop(self) -> None:
        """End after the beat that is under way."""
        self._stopped.set()

    def _is_stopped_within(self, seconds: float) -> bool:
        with waiting():
            return self._stopped.wait(seconds)

    def beat(self) -> float:
        """Renew leases and do the chores that are due; return the seconds until the next beat."""
        pause = min(LONGEST_BEAT, min(visibility_timeouts(self._context)) / BEATS_PER_TIMEOUT)
        try:
            self._attempt(lambda: self.link.run(self.renew))
            self._attempt(self._check_environment)
            for chore in self.chores:
                self._attempt(chore.run_if_due)
            # A periodic job starts when it is due, and not up to a second later.
            pause = min(pause, max(0.0, self.schedules.due_at - monotonic()))
        except Unreachable:
            self.reap.connection_lost()
        if not self._context.has_run_chores:
            self._context.has_run_chores = True
            if self._context.options.burst:
                # The feeder waits for this before it ends.
                self._context.work_event.wake()
        return pause

    def _try_to_sign_off(self) -> bool:
        try:
            return self.link.run(self.sign_off)
        except (Unreachable, *STATEMENT_ERRORS):
            return False

    def _attempt(self, work: Callable[[], None]) -> None:
        """Do one thing. If the database refuses it, log that, so that the next one still runs."""
        try:
            work()
        except STATEMENT_ERRORS as error:
            logger.error("Queue maintenance failed: %s. Retrying.", type(error).__name__)

    def _check_environment(self) -> None:
        """Check that the database belongs to this ENVIRONMENT; log when that changes."""
        paused = self._context.paused
        if not paused.is_known or formats.own():
            # The claimer reads this too, but not while all slots are busy.
            self.link.run(paused.renew)
        before, self._refusal = self._refusal, paused.refusal
        if self._refusal == before:
            return
        if self._refusal is not None:
            logger.warning("%s", self._refusal)
        else:
            logger.warning(
                "The database %r was adopted. This worker will now run its jobs.", self._alias
            )

    def renew(self) -> None:
        """Renew the leases of all jobs held, prefetched ones too; mark those that are lost."""
        now = monotonic()
        due = [
            held
            for held in self._context.holdings.all()
            if held.lease is not Lease.LOST
            and held.deadline - now < held.options.visibility_timeout * RENEW_BELOW
        ]
        if not due:
            return
        renewed = settle.extend(
            self._alias,
            [(held.job, held.options.visibility_timeout) for held in due],
            wait=False,
        )
        missing = []
        for held in due:
            if held.job.id in renewed:
                held.renew(now)
            else:
                missing.append(held)
        self._mark_lost(missing)
        self._warn_of_long_runs(due)

    def sign_off(self) -> bool:
        """Release strays, flush the chart counts, and remove this worker's row.

        Return False if it has to be called again for that.
        """
        identity = self._context.process.identity
        # The claimer's connection may have broken just before the end, after a lease.
        transitions.return_strays(self._alias, identity, self._context.holdings.has_lease)
        if not self._context.ledger.write(self._alias, identity):
            return False
        WorkerProcess.objects.using(self._alias).filter(pk=identity).delete()
        return True

    def _mark_lost(self, missing: list[Held]) -> None:
        """Mark jobs as lost whose lease could not be renewed, unless only their rows are locked."""
        if not missing:
            return
        kept = settle.still_held(self._alias, [held.job for held in missing])
        for held in missing:
            if held.job.id in kept or held.phase is Phase.ENDED or held.lease is Lease.SETTLED:
                continue
            held.lose()
            logger.warning(
                "%s: lease lost because it expired or the job was cancelled. If the handler "
                "succeeds, its result is saved unless the job has since finished or been "
                "cancelled or requeued.",
                held.job,
                extra=about(held.job),
            )

    def _warn_of_long_runs(self, renewed: list[Held]) -> None:
        """Log once per attempt that it has run for much longer than its visibility timeout."""
        warned = self._long_running = {h for h in self._long_running if h.phase is Phase.RUNNING}
        for held in renewed:
            is_long = held.elapsed > LONG_RUN * held.options.visibility_timeout
            if is_long and held.phase is Phase.RUNNING and held not in warned:
                warned.add(held)
                logger.warning(
                    "%s has been running for %.0f s, over %s times its visibility timeout.",
                    held.job,
                    held.elapsed,
                    LONG_RUN,
                    extra=about(held.job),
                )
