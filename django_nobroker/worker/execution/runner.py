"""The threads that run attempts, each with database connections of its own.

A worker with one slot uses the main thread, because only that one can be interrupted by a signal.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import nullcontext, suppress
from functools import partial
from types import FrameType
from typing import TypeVar

from ... import interrupts
from ...clock import monotonic
from ...exceptions import Interrupted, Terminated
from ...logs import about
from ..claimed import AttemptResult, ClaimedJob, Phase
from ..context import Context
from ..runtime import process
from ..runtime.scope import INSTANT, Scope
from ..runtime.sessions import Sessions, separate_connections
from ..runtime.threads import WorkerThread
from ..runtime.watchdog import waiting
from .loop import EventLoop, ScriptLoop, has_gevent
from .pipeline import run_attempt
from .timeouts import Timeouts

logger = logging.getLogger("django_nobroker")
T = TypeVar("T")

# Seconds that handlers get to end after the shutdown has interrupted them.
STOP_GRACE = 1.0
# The idle threads that may keep a connection open, in a worker that also runs async jobs.
SPARE_THREADS = 4


class _Pool:
    """Threads that share an inbox."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.inbox: queue.SimpleQueue[ClaimedJob | Callable[[], None] | None] = queue.SimpleQueue()
        self.threads: list[threading.Thread] = []
        # Those in the inbox or on a thread.
        self.jobs: set[ClaimedJob] = set()
        self.lock = threading.Lock()

    def leave_if_surplus(self) -> bool:
        """Remove the calling thread if enough others are idle; return whether it was removed."""
        with self.lock:
            if is_surplus := len(self.threads) > len(self.jobs) + SPARE_THREADS:
                self.threads.remove(threading.current_thread())
            return is_surplus


class Runner:
    """Up to `concurrency` threads and one event loop, started when jobs need them."""

    def __init__(self, context: Context, settle: Callable[[AttemptResult], None]) -> None:
        self.timeouts = Timeouts(context)
        self._context = context
        self._claimed_jobs = context.claimed_jobs
        self._settle = settle
        self._pool = _Pool(context.options.concurrency)
        self._serial = self._pool if self._pool.size == 1 else _Pool(1)
        self._loop: EventLoop | None = None
        self._older_threads = set(threading.enumerate())

    def submit(self, claimed: ClaimedJob) -> None:
        """Run a job as soon as a thread is free."""
        if self._loop is None and claimed.on_loop and not has_gevent():
            self._loop = EventLoop(self._context.crash, self._pool.size)
        pool = self._serial if claimed.handler.serial else self._pool
        pool.jobs.add(claimed)
        pool.inbox.put(claimed)
        self._add_thread(pool, claimed)

    def stop(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the handlers, then interrupt those that can be."""
        self._join(timeout)
        stopped = [one for one in self._claimed_jobs.all() if one.abort(Interrupted())]
        until = monotonic() + STOP_GRACE
        while monotonic() < until and any(one.phase is not Phase.ENDED for one in stopped):
            time.sleep(0.01)
            for claimed in stopped:
                claimed.insist()
        if (loop := self._loop) is not None:
            self._loop = None
            loop.stop(STOP_GRACE)

    def _add_thread(self, pool: _Pool, claimed: ClaimedJob) -> None:
        with pool.lock:
            if len(pool.threads) >= min(pool.size, len(pool.jobs)):
                return
            name = f"nobroker-runner-{len(pool.threads)}"
            thread = WorkerThread(name, lambda: self._run(pool), self._context.crash)
            try:
                thread.start()
                pool.threads.append(thread)
            except RuntimeError:
                # A concurrency that suits async handlers may exceed a container's thread limit.
                if not (claimed.on_loop and pool.threads):
                    raise
                pool.size = len(pool.threads)
                logger.warning("Only %s threads could be started. Lower --concurrency.", pool.size)

    def _join(self, timeout: float) -> None:
        until = monotonic() + timeout
        for pool in {self._pool, self._serial}:
            threads = pool.threads.copy()
            for _ in threads:
                pool.inbox.put(None)
            for thread in threads:
                thread.join(max(0.0, until - monotonic()))

    def _run(self, pool: _Pool) -> None:
        sessions = Sessions()
        try:
            while (item := pool.inbox.get()) is not None:
                if not isinstance(item, ClaimedJob):
                    item()
                    continue
                self._run_one(item, sessions)
                pool.jobs.remove(item)
                # Sync jobs would take turns on all the threads of a burst of async jobs, and leave
                # a connection open on each.
                if self._loop and not item.on_loop and pool.leave_if_surplus():
                    return
                # Don't keep the job and its result in memory while waiting for the next.
                del item
        finally:
            sessions.close()

    def _run_one(self, claimed: ClaimedJob, sessions: Sessions) -> None:
        if self.timeouts.is_retiring or not claimed.begin():
            if claimed.phase is Phase.WAITING and not claimed.lapsed:
                # It has expired. Release it at once, so that it takes up no slot.
                self._claimed_jobs.finish(AttemptResult(claimed), self._settle, Phase.WAITING)
            return
        if on_loop := claimed.on_loop:
            # Async handlers may have far more slots than the server allows connections.
            sessions.close()
        if limit := claimed.time_limit:
            self.timeouts.note_limit(limit)
        sessions.before_job()
        result = self._attempt(claimed, sessions)
        # Thousands of jobs may wait to be settled. Their scopes would slow the garbage collector.
        claimed.scope = None
        sessions.after_job()
        if on_loop:
            sessions.close()
        if claimed.was_interrupted and self._context.is_supervised and self._has_leftovers():
            self.timeouts.retire()
            message = "%s may have left a thread or task running. Replacing this worker process."
            logger.warning(message, claimed.job, extra=about(claimed.job))
        self._claimed_jobs.finish(result, self._settle, Phase.CLEANUP)
        if claimed.phase is Phase.WAITING and not claimed.lapsed:
            # It expired while it waited for the event loop.
            self._claimed_jobs.finish(AttemptResult(claimed), self._settle, Phase.WAITING)

    def _attempt(self, claimed: ClaimedJob, sessions: Sessions) -> AttemptResult:
        claimed.scope = Scope(sessions)
        result = run_attempt(claimed, self._loop)
        with suppress(RuntimeError):  # The handler has not given this thread a loop.
            if asyncio.get_event_loop().is_closed():
                asyncio.set_event_loop(None)
        return result

    def _has_leftovers(self) -> bool:
        """Return whether any thread or task runs that an interrupted job may have started."""
        threads = set(threading.enumerate()) - self._older_threads
        if any(not thread.name.startswith("nobroker-") for thread in threads):
            return True
        tasks = self._loop.tasks() if self._loop else set()
        return bool(tasks - {claimed.task for claimed in self._claimed_jobs.all()})


class MainThreadRunner(Runner):
    """Runs one job at a time on the main thread, where it may do whatever a script may."""

    def __init__(
        self, context: Context, settle: Callable[[AttemptResult], None], signals: process.Signals
    ) -> None:
        super().__init__(context, settle)
        self._signals = signals
        self._scope: Scope | None = None
        self._script_loop = ScriptLoop()
        self._has_ended = threading.Event()
        signals.share_with_jobs(self._on_interrupt, context.fail)

    @staticmethod
    def is_possible() -> bool:
        """Return whether the calling thread is the main thread, and free to run jobs."""
        with suppress(RuntimeError):
            asyncio.get_running_loop()
            return False
        return process.can_interrupt_this_thread() and not has_gevent()

    def serve(self) -> None:
        """Run jobs on the calling thread until the worker stops."""
        try:
            with separate_connections():
                self._run(self._pool)
        finally:
            self._has_ended.set()

    def call(self, function: Callable[[], T]) -> T:
        """Call a function on the main thread between two jobs, and return its result."""
        future: Future[T] = Future()
        self._pool.inbox.put(partial(self._resolve, future, function))
        while not future.done():
            if self._context.is_aborting or self._has_ended.is_set():
                return function()
            # A job may take any time, but an import that hangs is for the watchdog.
            with nullcontext() if future.running() else waiting():
                wait([future], 0.1)
        return future.result()

    def has_ended(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for `serve` to return; return whether it has."""
        return self._has_ended.wait(timeout)

    def interrupt_again(self) -> None:
        """Raise another exception in a handler that keeps the worker's caller from going on."""
        if (scope := self._scope) is not None:
            scope.free_runner(Terminated("the worker stopped"))

    def _add_thread(self, pool: _Pool, claimed: ClaimedJob) -> None:
        """Add none."""

    def _join(self, timeout: float) -> None:
        self._pool.inbox.put(None)
        self.has_ended(timeout)

    def _attempt(self, claimed: ClaimedJob, sessions: Sessions) -> AttemptResult:
        claimed.scope = self._scope = Scope(sessions, by_signal=not claimed.handler.is_async)
        if limit := claimed.handler.limits.soft or claimed.time_limit:
            self._signals.prepare_limit(limit)
        result = run_attempt(claimed, self._loop)
        self._signals.restore(handlers_only=(result.seconds or 0.0) < INSTANT)
        self._script_loop.restore(result.error)
        return result

    def _resolve(self, future: Future[T], function: Callable[[], T]) -> None:
        future.set_running_or_notify_cancel()
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)
        self._signals.keep_job_handlers()
        self._signals.restore()
        self._script_loop.restore(None)
        Sessions.of_this_thread().older_children = None

    def _on_interrupt(self, number: int, frame: FrameType | None) -> None:
        scope = self._scope
        if scope is None or not scope.by_signal or not scope.runner.wants_signal:
            return
        if interrupts.may_raise_at_signal(frame):
            scope.runner.raise_at_signal()
        else:
            # The watcher can only signal when this thread has released the GIL, which a job may
            # never do outside of a log handler. The timer strikes anywhere.
            self._signals.prepare_limit(0.0)
