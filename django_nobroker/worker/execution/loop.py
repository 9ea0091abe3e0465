"""Awaits async handlers for the threads that run their attempts.

While it waits, the thread serves the handler's sync_to_async() calls. So middleware, transactions
and time limits act on the connections that the handler's queries use.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

from asgiref.current_thread_executor import CurrentThreadExecutor
from asgiref.sync import async_to_sync

from ... import compat
from ...exceptions import QueueError
from ...outcomes import Snooze
from ..claimed import ClaimedJob, Fault, Phase
from ..runtime import system
from ..runtime.scope import track_loop
from ..runtime.sessions import Sessions
from ..runtime.threads import WorkerThread

logger = logging.getLogger("django_nobroker")


def has_gevent() -> bool:
    """Return whether threads are greenlets. A running loop would then bar them all from the ORM."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def run_function(call: Callable[[], Any]) -> Any:
    """Call a job's sync code. It may leave a loop running on this thread, as Playwright does."""
    try:
        return call()
    finally:
        compat.forget_running_loop()


def run_coroutine(claimed: ClaimedJob, call: Callable[[], Awaitable[Any]]) -> Any:
    """Await `call()` in a task that `held` can cancel; return its value or raise its error."""
    if has_gevent():
        claimed.fault = Fault.PERMANENT
        raise QueueError(
            f"{claimed.job} is async, but gevent has patched this worker. Serve its queue with a "
            "worker that doesn't call gevent.monkey.patch_all()."
        )
    value, error = run_function(partial(async_to_sync(_await), claimed, call))
    if error is not None:
        raise error
    return value


async def _await(
    claimed: ClaimedJob, call: Callable[[], Awaitable[Any]]
) -> tuple[Any, BaseException | None]:
    runner = claimed.thread
    claimed.task, claimed.thread = (
        asyncio.current_task(),
        threading.get_ident() if claimed.on_loop else runner,
    )
    try:
        if claimed.phase is not Phase.RUNNING and not claimed.begin():
            # The job is released. This only unwinds the middleware.
            raise Snooze(1)
        return await call(), None
    except BaseException as error:
        # Returned, because a Future ignores an exception that is falsy.
        return None, error
    finally:
        claimed.task, claimed.thread = None, runner


def _run_on_shared_thread(call: Callable[[], Any]) -> Any:
    with Sessions.of_this_thread():
        return call()


class EventLoop:
    """The loop that a worker's async handlers share, so that they can share clients and pools."""

    def __init__(self, crash: Callable[[BaseException], None], concurrency: int) -> None:
        self._loop = asyncio.new_event_loop()
        track_loop(self._loop)
        # More threads than asyncio's default, so that jobs that hang in one don't starve the rest.
        threads = min(32, system.cpu_count() + 4) + min(32, concurrency)
        self._loop.set_default_executor(ThreadPoolExecutor(threads, "asyncio"))
        # Runs the sync_to_async() calls of tasks that have outlived their job, and so its thread.
        self._background = ThreadPoolExecutor(1, "nobroker-background")
        loop: Any = self._loop
        loop.run_in_executor = partial(self._run_in_executor, loop.run_in_executor)
        self._is_stopping = False
        self._thread = WorkerThread("nobroker-loop", self._run, crash)
        running = threading.Event()
        self._loop.call_soon(running.set)
        self._thread.start()
        while self._thread.is_alive() and not running.wait(0.1):
            pass

    def run(self, claimed: ClaimedJob, call: Callable[[], Awaitable[Any]]) -> Any:
        """Like `run_coroutine`. While another handler blocks the loop, the job can be released."""
        claimed.pause(Phase.WAITING)
        with compat.async_to_sync_on(self._loop):
            return run_coroutine(claimed, call)

    def stop(self, timeout: float) -> None:
        """Stop the loop, and wait up to `timeout` seconds for its thread."""
        self._loop.call_soon_threadsafe(self._stop)
        self._thread.join(timeout)
        self._background.shutdown(wait=False)

    def _run_in_executor(
        self, run: Callable[..., Any], executor: Executor | None, func: Any, *args: Any
    ) -> Any:
        if isinstance(executor, CurrentThreadExecutor):
            with suppress(RuntimeError):  # The job has ended.
                return run(executor, func, *args)
            executor = self._background
        elif executor is not None:
            return run(executor, func, *args)
        return run(executor, _run_on_shared_thread, partial(func, *args))

    def _stop(self) -> None:
        self._is_stopping = True
        self._loop.stop()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        while not self._is_stopping:
            # asyncio raises these here as well as in the job that awaits the failed task.
            with suppress(SystemExit, KeyboardInterrupt):
                self._loop.run_forever()
                if not self._is_stopping:
                    logger.error(
                        "A handler stopped the worker's event loop. Remove its loop.stop() call."
                    )
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        if not asyncio.all_tasks(self._loop):
            self._loop.close()
