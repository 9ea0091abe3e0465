"""Worker: leases jobs of one or more queues, runs them, and settles them.

A job is handed over twice, and needs four objects:

    claimer ──ClaimedJob──> runner ──Completion──> completer
      Job: its row                                   Outcome: what is written

Read it in this order:

- `Worker`, below, starts the threads, watches them, and ends them. They share a `context`.
- `claimed` is one leased job, a state machine. `claimed_jobs` holds them, and counts the slots.
- Claim: `claiming.claimer` is the polling loop. It leases jobs lane by lane.
- Run: `execution.pipeline` is the one path of every attempt. `execution.runner` drives it, and
  `execution.timeouts` stops it.
- Settle: `completer` collects the completions. `retries` decides their outcomes, `writer` writes
  them, and `dispatcher` passes them to `django_nobroker.events`.
- Renew: `renewal` renews leases. `maintenance` runs recurring tasks, such as ending expired ones.

`runtime` has what all this runs on: connections, threads, the process and its supervisor.

Terms:

- settle: write a job's outcome, which ends its lease.
- release: put an unstarted job back, without using up an attempt.
- retire: start no more jobs in a process, and have it replaced.
- slot: room for one running job. A worker has `concurrency` slots.
- lane: the ready jobs of one queue with the same priority and number of lost leases.
- watcher: the thread that runs `Worker._watch`, and ends the other threads.
- turn: queues of equal rank take turns, one claim each.
- isolated job: one that has lost a lease, so may have crashed a worker. It stops prefetching while
  it is held, but other jobs still run beside it.
"""

from __future__ import annotations

import logging
import os
import platform
import socket
import threading
import uuid
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import django
from django.db import connections

from .. import __version__, conf, sql
from ..clock import monotonic
from ..events.counters import WorkerStats
from ..exceptions import Interrupted
from ..integrations import adapters, telemetry
from ..middleware import chain
from ..models import WorkerProcess
from ..output import logs
from ..output.logs import about
from ..queue import Queue
from ..transitions import refuse_transaction
from ..values.failures import clean
from .claimed import ClaimedJob, Phase
from .claiming.claimer import Claimer
from .claiming.listener import choose_listener
from .completer import Completer, named
from .completion import Completion
from .context import Context
from .dispatcher import SignalDispatcher
from .execution.handlers import Handlers
from .execution.inline import Inline
from .execution.main_thread import MainThreadRunner
from .execution.pipeline import neutral_context
from .execution.runner import Runner
from .handover import Handover
from .maintenance import Maintenance
from .options import WorkerOptions
from .project import import_urlconf
from .renewal import Renewer, visibility_timeouts
from .runtime import process
from .runtime.connection import cut_overdue
from .runtime.sessions import log_connection_needs
from .runtime.threads import WorkerThread
from .runtime.watchdog import Watchdog

__all__ = ["Worker", "WorkerOptions", "WorkerStats"]

logger = logging.getLogger("django_nobroker")

# Seconds to wait for all threads to exit, on a normal and on an immediate shutdown. Saving outcomes
# and signing off always get HARD_GRACE.
THREAD_GRACE = 5.0
HARD_GRACE = 1.0
# Seconds that a retired process has to return from `run`, once its threads have ended.
SHUTDOWN_HOOKS_GRACE = 20.0
# Seconds between two checks of the watcher: usually, and of a worker that holds no job.
CHECK_INTERVAL = 0.1
IDLE_CHECK_INTERVAL = 0.3


class Worker:
    """Runs the jobs of a queue, with `handler` or the HANDLER of the queue's settings.

    `handler` is a function that takes a job, plain or async, or a dotted path to one. Up to
    `concurrency` jobs run at a time: async handlers on an event loop, and plain ones on threads, or
    on the main thread if there is one slot and `run` is called there.
    `idle_timeout` ends the run this many seconds after a job was last due, leased or waiting for a
    retry. Durations are seconds or timedeltas.

    Raises QueueError for values out of range, HandlerNotFound for a path that leads nowhere.
    """

    def __init__(
        self,
        queue: Queue | str,
        handler: Callable[..., Any] | str | None = None,
        *,
        concurrency: int = 1,
        poll_interval: float | timedelta | None = None,
        max_jobs: int | None = None,
        idle_timeout: float | timedelta | None = None,
        handle_signals: bool = True,
    ) -> None:
        queue = queue if isinstance(queue, Queue) else Queue(queue)
        self._set_up(
            WorkerOptions.checked(
                queues=[queue.name],
                concurrency=concurrency,
                poll_interval=poll_interval,
                max_jobs=max_jobs,
                idle_timeout=idle_timeout,
                handle_signals=handle_signals,
            ),
            handler,
            queue.alias,
            queue,
        )

    @classmethod
    def serving(
        cls, options: WorkerOptions, handler: Any = None, *, using: str | None = None
    ) -> Worker:
        """Return a worker built from WorkerOptions, which allow several queues and more limits."""
        worker = cls.__new__(cls)
        worker._set_up(options, handler, sql.database(using), None)
        return worker

    def _set_up(
        self, options: WorkerOptions, handler: Any, alias: str, queue: Queue | None
    ) -> None:
        self.options = options
        self.alias = alias
        self.identity = new_identity()
        self._has_run = False
        # Whether handlers still ran when the run ended. Python may wait for their threads at exit.
        self.gave_up = False
        # Whether it stopped because code of a job may have run on after its time limit.
        self.limit_was_ignored = False
        # Whether a job was interrupted on the main thread, so that this process must run no other.
        self.is_retired = False
        # Called once signals are listened to, before the first lease.
        self.on_start: Callable[[], None] | None = None
        # Called several times a second; see `Parent.heartbeat`.
        self.on_beat: Callable[[float, bool], None] = lambda patience, retiring: None
        # Called several times a second while its threads make progress.
        self.on_progress: Callable[[], None] = lambda: None
        # Called when one of its threads hangs, before that is logged and ends the run.
        self.on_standstill: Callable[[], None] = lambda: None
        # Called on another thread if the run is over, but the main thread doesn't return.
        self.on_stuck: Callable[[WorkerStats, BaseException | None], None] = lambda *end: None
        # Whether the caller can replace this process. Otherwise, an interruption doesn't end it.
        self.is_replaceable = False
        # See `adapters.Run`.
        self.is_first = True
        self.is_last: Callable[[], bool] = lambda: True
        # The queue whose turn it was when the previous process was replaced.
        self.resumes_after: str | None = None
        # Whether a limit ends the run, after which another process is likely to go on.
        self.is_recycled = False
        self._handlers = Handlers(handler)
        self._queue = queue
        self._is_running = False
        self._stop_asked = False

    def run(self, *, inline: bool = False) -> WorkerStats:
        """Work until stopped; return what was done.

        SIGINT or SIGTERM lets running jobs finish; another, over a second later, interrupts them.
        Inside a test's own transaction, on an in-memory database, and with `inline`, it works
        without threads, on the caller's connection. Raises LeaseInTransaction inside any other
        transaction, and Standstill if a part of the worker makes no progress for minutes.
        """
        connection = connections[self.alias]
        refuse_transaction(connection)
        # Unusable middleware must fail here, and not each job.
        chain.installed()
        inline = inline or connection.in_atomic_block
        inline = inline or sql.dialect(connection).is_private(connection)
        if not inline and self._runs_jobs_here():
            # A module may need the main thread, which the claimer can't wait for.
            self._handlers.import_modules(self.options)
        import_urlconf()
        logs.enable()
        if self._has_run:
            # A new identity for each run: the leases of an earlier one are not its own.
            self.identity = new_identity()
        self._has_run = True
        context = Context(
            self.alias, self.describe(), self.options, self._handlers, self._queue_options
        )
        with telemetry.silence():
            self._assemble(context)
        self._is_running = True
        if self._stop_asked:
            context.stop()
        try:
            with process.running(
                context.stop, handle_signals=self.options.handle_signals
            ) as signals:
                self._signals = signals
                if self.on_start is not None:
                    self.on_start()
                if inline:
                    parts = self._claimer, self._completer, self._dispatcher, self._maintenance
                    Inline(context, *parts).run()
                else:
                    with telemetry.silence():
                        log_connection_needs(connection, self.options.concurrency)
                    neutral_context().run(self._serve)
        finally:
            self._is_running = self._stop_asked = False
        if context.crashed_by is not None:
            raise context.crashed_by
        return context.counters.stats

    def stop(self, *, at_once: bool = False) -> None:
        """Stop the worker, after running jobs finish or immediately. Thread-safe."""
        self._stop_asked = True
        if self._is_running:
            self._context.stop(at_once=at_once)

    @property
    def is_running(self) -> bool:
        """Whether the worker is running."""
        return self._is_running

    @property
    def handover(self) -> Handover | None:
        """What the next process continues with, or None if no job has retired this one."""
        runner, options = self._runner, self.options
        if not isinstance(runner, MainThreadRunner) or runner.last_queue is None:
            return None
        jobs = options.max_jobs and max(0, options.max_jobs - runner.started)
        ends_at = None if options.max_time is None else self._began_at + options.max_time
        return Handover(runner.last_queue, 0 if self._context.stops_for_good else jobs, ends_at)

    def _runs_jobs_here(self) -> bool:
        return self.options.concurrency == 1 and MainThreadRunner.is_possible()

    def _queue_options(self, name: str) -> conf.QueueOptions:
        if self._queue is not None and name == self._queue.name:
            return self._queue.options
        return conf.current().options(name)

    def describe(self) -> WorkerProcess:
        """Return the worker's row, unsaved."""
        return WorkerProcess(
            identity=self.identity,
            name=clean(self.options.name, 190),
            host=clean(socket.gethostname(), 250),
            pid=os.getpid(),
            queues=str(self.options.served),
            concurrency=self.options.concurrency,
            versions=(
                f"django-nobroker {__version__}, Django {django.__version__}, "
                f"Python {platform.python_version()}, {sql.driver(connections[self.alias])}"
            ),
        )

    def _assemble(self, context: Context) -> None:
        """Create the parts of one run."""
        self._context = context
        self._began_at = monotonic()
        if self.resumes_after is not None:
            context.lanes.end_turn(self.resumes_after)
        context.lanes.starts_at_random = self.is_recycled
        self._dispatcher = SignalDispatcher(context)
        self._completer = Completer(context, self._dispatcher)
        # `_serve` replaces it if jobs run on the main thread.
        self._runner = Runner(context, self._completer.put)
        self._listener = choose_listener(context)
        self._claimer = Claimer(context, self._dispatcher, self._listener)
        self._maintenance = Maintenance(context, self._dispatcher)
        self._renewer = Renewer(context)
        own = (context.crash, context.alias)
        self._claiming = WorkerThread(
            "nobroker-claimer", lambda: self._claimer.run(self._runner.submit), *own
        )
        self._completing = WorkerThread("nobroker-completer", self._completer.run, *own)
        self._maintaining = WorkerThread("nobroker-maintenance", self._maintenance.run, *own)
        self._renewing = WorkerThread("nobroker-renewer", self._renewer.run, *own)
        listening = WorkerThread("nobroker-listener", self._listener.run, *own)
        self._threads = (
            self._claiming,
            self._completing,
            self._maintaining,
            self._renewing,
            listening,
        )
        self._watchdog = Watchdog(self._threads)
        self.gave_up = self.limit_was_ignored = self.is_retired = False
        # When --shutdown-timeout is over, by the monotonic clock; None: no limit, or not stopping.
        self._shutdown_deadline: float | None = None

    def _serve(self) -> None:
        """Work with threads. The calling thread either runs the jobs or watches."""
        context = self._context
        on_this_thread = self._runs_jobs_here()
        run = adapters.Run(
            self.alias,
            context.process,
            self.options.burst,
            on_this_thread,
            self.is_first,
            self.is_last,
        )
        with adapters.entered(lambda adapter: adapter.serving(run)) as calls:
            self._maintenance.adapters.calls = calls
            logs.enable()
            connections[self.alias].close()
            if not on_this_thread:
                self._work()
                return
            self._runner = runner = MainThreadRunner(
                context, self._completer.put, self._signals, is_replaceable=self.is_replaceable
            )
            self._watchdog.add(threading.current_thread(), runner.imports)
            watch = partial(self._work_beside, runner)
            watcher = WorkerThread("nobroker-watcher", watch, context.crash)
            watcher.start()
            try:
                runner.serve()
            except BaseException as error:
                context.crash(error)
            watcher.join()

    def _work_beside(self, runner: MainThreadRunner) -> None:
        """Call `_work`, and then make sure that the main thread ends too."""
        try:
            self._work()
        except BaseException as error:
            self._context.crash(error)
        stuck = partial(self.on_stuck, self._context.counters.stats, self._context.crashed_by)
        if not runner.has_ended(CHECK_INTERVAL):
            stuck()
        elif self.is_retired:
            # The shutdown hooks of another framework may wait for a lock that the job has left.
            timer = threading.Timer(SHUTDOWN_HOOKS_GRACE, stuck)
            timer.daemon = True
            timer.start()
        while not runner.has_ended(CHECK_INTERVAL):
            runner.interrupt_again()

    def _work(self) -> None:
        """Start the threads, watch them until the worker stops, and end them."""
        context = self._context
        self._runner.timeouts.on_beat = self.on_beat
        try:
            context.shared.start()
            for thread in self._threads:
                thread.start()
            while not context.is_stopping:
                self._watch(CHECK_INTERVAL if len(context.claimed_jobs) else IDLE_CHECK_INTERVAL)
            self._drain()
        finally:
            self._end()

    def _watch(self, seconds: float = CHECK_INTERVAL) -> None:
        """Wait a moment, and do what other threads cannot do while they are blocked."""
        self._context.stop_event.wait(seconds)
        self._signals.poll()
        standstill = self._watchdog.check(cut_overdue())
        if standstill is not None:
            # Before crash(), which logs: logging may be what hangs.
            self.on_standstill()
            self._context.crash(standstill)
        elif self._watchdog.is_progressing:
            self.on_progress()
        self._dispatcher.warn_if_stuck()
        self._release_waiting()
        self._runner.timeouts.check(max(visibility_timeouts(self._context)))
        for claimed in self._context.claimed_jobs.mark_lapsed():
            logger.warning(
                "%s: lease lost because it expired before it could be renewed. Another worker may "
                "have taken the job.",
                claimed.job,
                extra=about(claimed.job),
            )

    def _release_waiting(self) -> None:
        """Release all unstarted jobs, if the worker stops or one of them has waited for long."""
        jobs = self._context.claimed_jobs
        for claimed in jobs.withdraw() if self._context.is_stopping else jobs.withdraw_overdue():
            self._completer.put(Completion(claimed))

    def _drain(self) -> None:
        """Wait until all handlers have ended and are settled, up to --shutdown-timeout."""
        jobs = self._context.claimed_jobs
        # Starts the timeout. The waits below don't, if their conditions are false at once.
        self._is_late()
        # A claim may be under way. What it leases has to be released again.
        self._wait_while(self._claiming.is_alive)
        self._release_waiting()
        if running := jobs.running:
            logger.info("Waiting for %s running job(s).", running)
        self._wait_while(self._runner.timeouts.is_draining)
        # Wait for the completer. Jobs with locked rows count only if a timeout bounds the wait.
        self._wait_while(
            lambda: len(jobs.all() if self._shutdown_deadline else jobs) > jobs.unfinished
        )

    def _wait_while(self, condition: Callable[[], bool]) -> None:
        while condition() and not self._context.is_aborting and not self._is_late():
            self._watch()

    def _is_late(self) -> bool:
        """Start --shutdown-timeout if it applies; return whether it is over.

        It doesn't apply to a process that is only being replaced.
        """
        timeout = self.options.shutdown_timeout
        if timeout is None or not (self._context.stops_for_good or self._runner.timeouts.abandoned):
            return False
        self._shutdown_deadline = self._shutdown_deadline or monotonic() + timeout
        return monotonic() > self._shutdown_deadline

    def _end(self) -> None:
        """End all threads. Jobs whose handlers still run are interrupted: no result counts."""
        all_finished = not self._context.claimed_jobs.unfinished
        self.limit_was_ignored = bool(self._runner.timeouts.abandoned)
        self.is_retired = self._runner.timeouts.is_retiring and not self.limit_was_ignored
        self.gave_up = self.limit_was_ignored or not all_finished
        is_late = self._is_late()
        # If only settling is left when --shutdown-timeout is over, it gets no more than a moment.
        grace = (
            HARD_GRACE if self._context.is_aborting or (is_late and all_finished) else THREAD_GRACE
        )
        self._ends_at = monotonic() + grace
        self._end_claims(grace)
        self._end_jobs()
        self._end_settling()
        self._end_reporting(wait=all_finished)
        self._sign_off()

    def _end_claims(self, grace: float) -> None:
        # The completer must outlive a claim that is under way: it releases what that leases. So the
        # claim gets half of the time.
        join = partial(self._claiming.join, grace / 2)
        self._run_all(self._context.stop_leasing, self._listener.stop, join, self._release_waiting)

    def _end_jobs(self) -> None:
        self._run_all(
            self._log_running,
            lambda: self._runner.stop(0.0 if self.gave_up else self._time_left()),
            self._release_waiting,
            self._interrupt_running,
        )

    def _end_settling(self) -> None:
        self._run_all(
            self._completer.stop,
            lambda: self._completing.join(max(self._time_left(), HARD_GRACE)),
            self._completer.abandon,
            # After the completer: a lease is needed until its job is settled.
            self._renewer.stop,
        )

    def _end_reporting(self, *, wait: bool) -> None:
        self._run_all(
            self._dispatcher.stop,
            lambda: self._wait_while(lambda: wait and self._dispatcher.is_busy),
            lambda: self._dispatcher.join(self._time_left()),
        )

    def _sign_off(self) -> None:
        self._run_all(
            self._maintenance.stop,
            lambda: self._maintaining.join(max(self._time_left(), HARD_GRACE)),
            lambda: self._renewing.join(self._time_left()),
            lambda: self._claiming.join(self._time_left()),
            # After the claimer, whose last jobs may have come too late to be released.
            self._log_abandoned,
            self._context.shared.close,
        )

    def _time_left(self) -> float:
        return max(0.0, self._ends_at - monotonic())

    def _run_all(self, *steps: Callable[[], object]) -> None:
        for step in steps:
            # If one step fails the next ones still run: what has finished must be settled.
            try:
                step()
            except Exception as error:
                self._context.crash(error)

    def _running(self) -> list[ClaimedJob]:
        jobs = self._context.claimed_jobs.all()
        return [one for one in jobs if one.phase not in (Phase.WAITING, Phase.ENDED)]

    def _log_running(self) -> None:
        if running := self._running():
            logger.warning("Interrupting %s running job(s): %s", len(running), named(running))

    def _interrupt_running(self) -> None:
        """Settle jobs as interrupted whose handlers still run. Those on threads cannot be ended."""
        for claimed in self._running():
            error = claimed.aborted_by or Interrupted("the worker stopped")
            result = Completion(claimed, error, claimed.elapsed)
            self._context.claimed_jobs.finish(result, self._completer.put)

    def _log_abandoned(self) -> None:
        """Log which jobs ended and could not be settled."""
        left = self._context.claimed_jobs.all()
        if left:
            logger.error(
                "Worker stopped before the outcome of %s job(s) could be written. When their "
                "leases expire, they will be retried, or marked dead if this was the last "
                "attempt: %s",
                len(left),
                named(left),
            )


def new_identity() -> str:
    """Return a unique worker id: host, pid and a random suffix."""
    return f"{clean(socket.gethostname(), 100)}:{os.getpid()}:{uuid.uuid4().hex[:8]}"
