"""The threads that run attempts, each with database connections of its own.

Enforces time limits, in two steps.

At the limit, the attempt's statements and coroutine are cancelled. If anything in its scope still
runs after a grace period, the attempt is abandoned: it loses its sessions and subprocesses, and the
worker drains and exits, which is the only way to stop a thread. The job stays leased until then, so
that its retry cannot run beside it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from threading import Event
from types import FrameType, TracebackType
from typing import Any

from django.db import connections

from ... import sql
from ...clock import monotonic
from ...exceptions import Interrupted, JobTimeout
from ...logs import about
from ..claimed import AttemptResult, ClaimedJob, Phase
from ..context import Context
from ..runtime import system
from ..runtime.connection import release_write_lock
from ..runtime.scope import Scope
from ..runtime.sessions import Sessions
from ..runtime.threads import WorkerThread
from .loop import EventLoop, has_gevent
from .pipeline import run_attempt

logger = logging.getLogger("django_nobroker")

# Seconds that async handlers get to end after the shutdown has cancelled them.
STOP_GRACE = 1.0
# The idle threads that may keep a connection open, in a worker that also runs async jobs.
SPARE_THREADS = 4

# Seconds that an attempt has to end after it was cancelled.
GRACE = 5.0
# Seconds that jobs without a limit get beside an abandoned one, unless --shutdown-timeout is set.
DRAIN = 60.0
# Seconds for a session to end, and for the event loop to show that it isn't blocked.
RESPONSE_TIMEOUT = 2.0


class _Pool:
    """Threads that share an inbox."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.inbox: queue.SimpleQueue[ClaimedJob | None] = queue.SimpleQueue()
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

    def submit(self, claimed: ClaimedJob) -> None:
        """Run a job as soon as a thread is free."""
        if self._loop is None and claimed.on_loop and not has_gevent():
            self._loop = EventLoop(self._context.crash, self._pool.size)
        pool = self._serial if claimed.handler.serial else self._pool
        pool.jobs.add(claimed)
        pool.inbox.put(claimed)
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

    def stop(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the handlers, then cancel the async ones."""
        until = monotonic() + timeout
        for pool in {self._pool, self._serial}:
            threads = pool.threads.copy()
            for _ in threads:
                pool.inbox.put(None)
            for thread in threads:
                thread.join(max(0.0, until - monotonic()))
        cancelled = [
            claimed for claimed in self._claimed_jobs.all() if claimed.abort(Interrupted())
        ]
        until = monotonic() + STOP_GRACE
        while monotonic() < until and any(
            claimed.phase is not Phase.ENDED for claimed in cancelled
        ):
            time.sleep(0.01)
        if (loop := self._loop) is not None:
            self._loop = None
            loop.stop(STOP_GRACE)

    def _run(self, pool: _Pool) -> None:
        sessions = Sessions()
        try:
            while (claimed := pool.inbox.get()) is not None:
                if claimed.begin():
                    self._run_one(claimed, sessions)
                if claimed.phase is Phase.WAITING and not claimed.lapsed:
                    # It has expired. Release it at once, so that it takes up no slot.
                    self._claimed_jobs.finish(AttemptResult(claimed), self._settle, Phase.WAITING)
                pool.jobs.remove(claimed)
                # Sync jobs would take turns on all the threads of a burst of async jobs, and leave
                # a connection open on each.
                if self._loop and not claimed.on_loop and pool.leave_if_surplus():
                    return
        finally:
            sessions.close()

    def _run_one(self, claimed: ClaimedJob, sessions: Sessions) -> None:
        if on_loop := claimed.on_loop:
            # Async handlers may have far more slots than the server allows connections.
            sessions.close()
        with sessions:
            if claimed.time_limit is None:
                ended = run_attempt(claimed, self._loop)
            else:
                with self.timeouts.scope_for(claimed).thread():
                    ended = run_attempt(claimed, self._loop)
        if on_loop:
            sessions.close()
        try:
            if asyncio.get_event_loop().is_closed():
                asyncio.set_event_loop(None)
        except RuntimeError:
            pass  # The handler has not given this thread a loop.
        self._claimed_jobs.finish(ended, self._settle, Phase.CLEANUP)


class Timeouts:
    """Checked by the main thread, several times a second."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.abandoned: set[ClaimedJob] = set()
        self._grace_ends: dict[ClaimedJob, float] = {}
        self._drain_ends = math.inf
        self._is_loop_blocked = False
        # The silence that the supervisor was last told to tolerate.
        self._patience = 0.0

    def scope_for(self, claimed: ClaimedJob) -> Scope:
        """Give an attempt with a time limit its scope. Called by its runner."""
        claimed.scope = Scope()
        if claimed.time_limit and claimed.time_limit + GRACE < self._patience:
            self._heartbeat(claimed.time_limit + GRACE)
        return claimed.scope

    def check(self, lease: float) -> None:
        """Cancel or abandon overdue attempts. `lease` is the longest visibility timeout."""
        running = [one for one in self._context.claimed_jobs.all() if one.phase is Phase.RUNNING]
        now = monotonic()
        overdue = {
            claimed: claimed.scope for claimed in running if claimed.scope and claimed.is_overdue
        }
        self._grace_ends = {
            claimed: self._grace_ends.get(claimed, now + GRACE) for claimed in overdue
        }
        for claimed, scope in overdue.items():
            if claimed.aborted_by is None:
                self._cancel(claimed, scope)
            elif now >= self._grace_ends[claimed]:
                if claimed not in self.abandoned:
                    self._abandon(claimed, scope, claimed.aborted_by)
                system.kill_trees(scope.subprocesses())
        self._heartbeat(
            min([lease, *(one.time_limit + GRACE for one in running if one.time_limit)])
        )

    def is_draining(self) -> bool:
        """Return whether a stopping worker has jobs left that it should wait for."""
        jobs = {
            claimed
            for claimed in self._context.claimed_jobs.all()
            if claimed.phase is not Phase.ENDED
        }
        if jobs & self.abandoned:
            jobs -= self.abandoned
            if self._is_loop_blocked:
                jobs = {claimed for claimed in jobs if not claimed.on_loop}
            if monotonic() > self._drain_ends:
                jobs = {claimed for claimed in jobs if claimed.time_limit}
        return bool(jobs)

    def _heartbeat(self, patience: float) -> None:
        # If a handler holds the GIL, only the supervisor can enforce a limit.
        self._patience = patience
        self._context.on_beat(patience, bool(self.abandoned))

    def _cancel(self, claimed: ClaimedJob, scope: Scope) -> None:
        error = JobTimeout(f"{claimed.job} exceeded its time limit after {claimed.elapsed:.1f} s.")
        if claimed.task is None:
            # That of a coroutine comes with its CancelledError.
            error.__traceback__ = stack_of(claimed.thread)
        if claimed.abort(error):
            sql.call_all([session.cancel for session in scope.interrupt()], timeout=0)

    def _abandon(self, claimed: ClaimedJob, scope: Scope, error: BaseException) -> None:
        self.abandoned.add(claimed)
        self._context.stop()
        if self._context.options.shutdown_timeout is None:
            self._drain_ends = min(self._drain_ends, monotonic() + DRAIN)
        log = partial(
            logger.error,
            "%s: its handler %s did not stop at its time limit. Failing the attempt and stopping "
            "the worker.",
            claimed.job,
            claimed.handler.name,
            extra=about(claimed.job),
        )
        # On another thread: the job may hang in a log handler, and hold its lock.
        sql.call_all([log], RESPONSE_TIMEOUT)
        if (task := claimed.task) is not None and claimed.on_loop:
            self._is_loop_blocked = self._is_loop_blocked or _is_blocked(task.get_loop())
        error.__traceback__ = error.__traceback__ or (
            stack_of(claimed.thread)
            if task is None or self._is_loop_blocked
            else stack_of_task(task)
        )
        if sql.call_all([one.end for one in scope.interrupt(for_good=True)], RESPONSE_TIMEOUT):
            release_write_lock(scope.runner)
        elif sql.dialect(connections[self._context.alias]).has_single_writer:
            # No other job can finish while this one keeps SQLite's write lock.
            self._context.stop(at_once=True)


def _is_blocked(loop: asyncio.AbstractEventLoop) -> bool:
    answered = Event()
    with suppress(RuntimeError):  # It is closed.
        loop.call_soon_threadsafe(answered.set)
    return not answered.wait(RESPONSE_TIMEOUT)


def stack_of(thread: int | None) -> TracebackType | None:
    """Return where a handler on another thread is, as the traceback of an error raised there."""
    frame: FrameType | None = sys._current_frames().get(thread or 0)
    frames = []
    while frame is not None and frame.f_code is not run_attempt.__code__:
        frames.append(frame)
        frame = frame.f_back
    return _traceback(frames)


def stack_of_task(task: asyncio.Task[Any]) -> TracebackType | None:
    """Return where a handler waits on the event loop, as the traceback of an error raised there."""
    frames: list[FrameType] = []
    # The first is the worker's own.
    awaited: Any = getattr(task.get_coro(), "cr_await", None)
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append(frame)
        awaited = awaited.cr_await
    return _traceback(reversed(frames))


def _traceback(frames: Iterable[FrameType]) -> TracebackType | None:
    """Return a traceback of these frames, which begin with the innermost."""
    found = None
    for frame in frames:
        found = TracebackType(found, frame, frame.f_lasti, frame.f_lineno or 1)
    return found
