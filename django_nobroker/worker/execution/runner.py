"""The threads that run attempts, each with database connections of its own."""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Callable

from ...clock import monotonic
from ...exceptions import Interrupted
from ..context import Context
from ..held import Ended, Held, Phase
from ..runtime.sessions import Sessions
from ..runtime.threads import WorkerThread
from .loop import EventLoop, has_gevent
from .pipeline import run_attempt
from .timeouts import Timeouts

logger = logging.getLogger("django_nobroker")

# Seconds that async handlers get to end after the shutdown has cancelled them.
STOP_GRACE = 1.0
# The idle threads that may keep a connection open, in a worker that also runs async jobs.
SPARE_THREADS = 4


class _Pool:
    """Threads that share an inbox."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.inbox: queue.SimpleQueue[Held | None] = queue.SimpleQueue()
        self.threads: list[threading.Thread] = []
        # Those in the inbox or on a thread.
        self.jobs: set[Held] = set()
        self.lock = threading.Lock()

    def leave_if_surplus(self) -> bool:
        """Remove the calling thread if enough others are idle; return whether it was removed."""
        with self.lock:
            if is_surplus := len(self.threads) > len(self.jobs) + SPARE_THREADS:
                self.threads.remove(threading.current_thread())
            return is_surplus


class Runner:
    """Up to `concurrency` threads and one event loop, started when jobs need them."""

    def __init__(self, context: Context, settle: Callable[[Ended], None]) -> None:
        self.timeouts = Timeouts(context)
        self._context = context
        self._holdings = context.holdings
        self._settle = settle
        self._pool = _Pool(context.options.concurrency)
        self._serial = self._pool if self._pool.size == 1 else _Pool(1)
        self._loop: EventLoop | None = None

    def submit(self, held: Held) -> None:
        """Run a job as soon as a thread is free."""
        if self._loop is None and held.on_loop and not has_gevent():
            self._loop = EventLoop(self._context.crash, self._pool.size)
        pool = self._serial if held.handler.serial else self._pool
        pool.jobs.add(held)
        pool.inbox.put(held)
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
                if not (held.on_loop and pool.threads):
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
        cancelled = [held for held in self._holdings.all() if held.abort(Interrupted())]
        until = monotonic() + STOP_GRACE
        while monotonic() < until and any(held.phase is not Phase.ENDED for held in cancelled):
            time.sleep(0.01)
        if (loop := self._loop) is not None:
            self._loop = None
            loop.stop(STOP_GRACE)

    def _run(self, pool: _Pool) -> None:
        sessions = Sessions()
        try:
            while (held := pool.inbox.get()) is not None:
                if held.begin():
                    self._run_one(held, sessions)
                if held.phase is Phase.WAITING and not held.lapsed:
                    # It has expired. Release it at once, so that it takes up no slot.
                    self._holdings.finish(Ended(held), self._settle, Phase.WAITING)
                pool.jobs.remove(held)
                # Sync jobs would take turns on all the threads of a burst of async jobs, and leave
                # a connection open on each.
                if self._loop and not held.on_loop and pool.leave_if_surplus():
                    return
        finally:
            sessions.close()

    def _run_one(self, held: Held, sessions: Sessions) -> None:
        if on_loop := held.on_loop:
            # Async handlers may have far more slots than the server allows connections.
            sessions.close()
        with sessions:
            if held.time_limit is None:
                ended = run_attempt(held, self._loop)
            else:
                with self.timeouts.scope_for(held).thread():
                    ended = run_attempt(held, self._loop)
        if on_loop:
            sessions.close()
        try:
            if asyncio.get_event_loop().is_closed():
                asyncio.set_event_loop(None)
        except RuntimeError:
            pass  # The handler has not given this thread a loop.
        self._holdings.finish(ended, self._settle, Phase.CLEANUP)
