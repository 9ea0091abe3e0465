"""Puts a worker together, and starts and stops its threads in the right order."""

from __future__ import annotations

import logging
from collections.abc import Callable

from ..clock import monotonic
from ..events.counters import WorkerStats
from ..exceptions import Interrupted
from ..logs import about
from .claimed import AttemptResult, Phase
from .claimer import Claimer, Feeder
from .completer import Completer, named
from .context import Context
from .dispatcher import SignalDispatcher
from .execution.inline import Inline
from .execution.runner import Runner
from .listener import choose_listener
from .maintenance import Maintenance, visibility_timeouts
from .runtime.connection import WorkerConnection, cut_overdue
from .runtime.threads import WorkerThread
from .runtime.watchdog import Watchdog

logger = logging.getLogger("django_nobroker")

# Seconds to wait for all threads to exit, on a normal and on an immediate shutdown.
THREAD_GRACE = 5.0
HARD_GRACE = 1.0
# Seconds that the keeper always gets, to flush the chart counts and remove the worker's row.
SIGN_OFF_GRACE = 1.0
# Seconds between two checks of the main thread: usually, and of a worker that holds no job.
CHECK_INTERVAL = 0.1
IDLE_CHECK_INTERVAL = 0.3
# When a leased job has waited this many seconds for its start, all unstarted jobs are released to
# other workers. The first limit is for when all slots are busy. The second is for when some are
# free: then a handler blocks the event loop, or an import takes long.
WAIT_FOR_SLOT = 0.2
WAIT_FOR_START = 1.0


class Crew:
    """One run of a worker.

    The feeder leases jobs and gives them to the runners, which pass them on to the settler; the
    keeper renews all leases. The calling thread only watches, and uses no database: so it receives
    every signal, whatever a connection is waiting for.
    """

    def __init__(self, context: Context, on_standstill: Callable[[], None]) -> None:
        self.context = context
        self._on_standstill = on_standstill
        self.claimed_jobs = context.claimed_jobs
        self.counters = context.counters
        self._dispatcher = SignalDispatcher(context)
        self._completer = Completer(context, self._dispatcher)
        self._claimer = Claimer(context, self._dispatcher)
        self._maintenance = Maintenance(context, self._dispatcher)
        self._runner = Runner(context, self._completer.put)
        self._listener = choose_listener(context)
        self._feeder = Feeder(context, self._claimer, self._runner, self._listener)
        own = (context.crash, context.alias)
        # The feeder's thread is named after the claimer, which runs on it.
        self._feeding = WorkerThread("nobroker-claimer", self._feeder.run, *own)
        self._settling = WorkerThread("nobroker-settler", self._completer.run, *own)
        self._keeping = WorkerThread("nobroker-keeper", self._maintenance.run, *own)
        self._listening = WorkerThread("nobroker-listener", self._listener.run, *own)
        self._parts = (self._feeding, self._settling, self._keeping, self._listening)
        self._watchdog = Watchdog(self._parts)
        # Whether handlers still run although the worker has ended, and whether that is because one
        # ignored its time limit.
        self.gave_up = self.limit_was_ignored = False
        # When --shutdown-timeout is over, by the monotonic clock; None: no limit, or not stopping.
        self._shutdown_deadline: float | None = None

    def work(self) -> WorkerStats:
        """Work until stopped or until a limit is reached; return what was done."""
        try:
            for thread in self._parts:
                thread.start()
            while not self.context.is_stopping:
                self._watch(CHECK_INTERVAL if len(self.claimed_jobs) else IDLE_CHECK_INTERVAL)
            self._drain()
        finally:
            self._end()
        if self.context.crashed_by is not None:
            raise self.context.crashed_by
        return self.counters.stats

    def work_inline(self) -> WorkerStats:
        """Work on this thread and its connection alone; see `inline`."""
        db = WorkerConnection(self.context.alias, "worker")
        inline = Inline(
            self.context, self._claimer, self._completer, self._dispatcher, self._maintenance, db
        )
        while not self.context.is_stopping:
            busy = inline.work_once()
            self._feeder.stop_if_due(busy)
            if not busy and not self.context.is_stopping:
                self.context.work_event.wait(self._feeder.seconds_to_next_poll())
                self.context.lanes.expire_after_wait()
        self._maintenance.sign_off()
        return self.counters.stats

    def _watch(self, seconds: float = CHECK_INTERVAL) -> None:
        """Wait a moment, and do what other threads cannot do while they are blocked."""
        self.context.stop_event.wait(seconds)
        standstill = self._watchdog.check(cut_overdue())
        if standstill is not None:
            # Before crash(), which logs: logging may be what hangs.
            self._on_standstill()
            self.context.crash(standstill)
        self._dispatcher.warn_if_stuck()
        self._release_waiting()
        self._runner.timeouts.check(max(visibility_timeouts(self.context)))
        for claimed in self.claimed_jobs.mark_lapsed():
            logger.warning(
                "%s: lease lost because it expired before it could be renewed. Another worker may "
                "have taken the job.",
                claimed.job,
                extra=about(claimed.job),
            )

    def _release_waiting(self) -> None:
        """Release all unstarted jobs, if the worker stops or one of them has waited for long."""
        if not self.context.is_stopping:
            waited = self.claimed_jobs.longest_wait()
            if waited < WAIT_FOR_SLOT:
                return
            if self.claimed_jobs.running >= self.context.options.concurrency:
                self.context.speedups.prefetch.reset()
            elif waited < WAIT_FOR_START:
                return
            else:
                self._claimer.back_off()
        for claimed in self.claimed_jobs.withdraw(at_lock=self.context.is_stopping):
            self._completer.put(AttemptResult(claimed))

    def _drain(self) -> None:
        """Wait until all handlers have ended and are settled, up to --shutdown-timeout."""
        timeout = self.context.options.shutdown_timeout
        until = self._shutdown_deadline = None if timeout is None else monotonic() + timeout
        # A claim may be under way. What it leases has to be released again.
        self._wait_while(self._feeding.is_alive, until)
        self._release_waiting()
        if running := self.claimed_jobs.running:
            logger.info("Waiting for %s running job(s).", running)
        self._wait_while(self._runner.timeouts.is_draining, until)
        # Wait for the settler. Jobs with locked rows count only if a timeout bounds the wait.
        self._wait_while(
            lambda: (
                len(self.claimed_jobs.all() if until else self.claimed_jobs)
                > self.claimed_jobs.unfinished
            ),
            until,
        )

    def _wait_while(self, condition: Callable[[], bool], until: float | None) -> None:
        while condition() and not self.context.is_aborting:
            if until is not None and monotonic() > until:
                return
            self._watch()

    def _end(self) -> None:
        """End all threads. Jobs whose handlers still run are interrupted: no result counts."""
        all_finished = not self.claimed_jobs.unfinished
        self.limit_was_ignored = bool(self._runner.timeouts.abandoned)
        self.gave_up = self.limit_was_ignored or not all_finished
        is_late = self._shutdown_deadline is not None and monotonic() > self._shutdown_deadline
        # If only settling is left when --shutdown-timeout is over, it gets no more than a moment.
        grace = (
            HARD_GRACE if self.context.is_aborting or (is_late and all_finished) else THREAD_GRACE
        )
        until = monotonic() + grace

        def left() -> float:
            return max(0.0, until - monotonic())

        self._run_all(
            self.context.stop,
            self._listener.stop,
            # The settler must outlive a claim that is under way: it releases what that leases. So
            # the claim gets half of the time.
            lambda: self._feeding.join(grace / 2),
            self._release_waiting,
            lambda: self._runner.stop(0.0 if self.gave_up else left()),
            self._release_waiting,
            self._interrupt_running,
            self._completer.stop,
            lambda: self._settling.join(max(left(), HARD_GRACE)),
            self._completer.abandon,
            self._dispatcher.stop,
            lambda: self._wait_while(
                lambda: all_finished and self._dispatcher.is_busy, self._shutdown_deadline
            ),
            lambda: self._dispatcher.join(left()),
            self._maintenance.stop,
            lambda: self._keeping.join(max(left(), SIGN_OFF_GRACE)),
            lambda: self._feeding.join(left()),
            # After the claimer, whose last jobs may have come too late to be released.
            self._log_abandoned,
        )

    def _run_all(self, *steps: Callable[[], object]) -> None:
        for step in steps:
            # If one step fails the next ones still run: what has finished must be settled.
            try:
                step()
            except Exception as error:
                self.context.crash(error)

    def _interrupt_running(self) -> None:
        """Settle jobs as interrupted whose handlers still run. Those on threads cannot be ended."""
        running = [
            claimed for claimed in self.claimed_jobs.all() if claimed.phase is not Phase.ENDED
        ]
        if running:
            logger.warning("Interrupting %s running job(s): %s", len(running), named(running))
        for claimed in running:
            ended = AttemptResult(
                claimed, claimed.aborted_by or Interrupted("the worker stopped"), claimed.elapsed
            )
            self.claimed_jobs.finish(ended, self._completer.put)

    def _log_abandoned(self) -> None:
        """Log which jobs ended and could not be settled."""
        left = self.claimed_jobs.all()
        if left:
            logger.error(
                "Worker stopped before the outcome of %s job(s) could be written. When their "
                "leases expire, they will be retried, or marked dead if this was the last "
                "attempt: %s",
                len(left),
                named(left),
            )
