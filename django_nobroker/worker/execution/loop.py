"""Runs `async def` handlers on one event loop, in a thread of its own.

Whatever a handler raises is caught in its own task. Else a SystemExit or KeyboardInterrupt would
end the loop, and with it every other job.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context as ContextVars
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

from ...clock import monotonic
from ..context import Context
from ..holdings import Ended, Held, Holdings
from ..runtime.threads import WorkerThread
from . import tracing
from .runner import read_payload

logger = logging.getLogger("django_nobroker")

STOP_GRACE = 1.0


class LoopRunner:
    """Up to `concurrency` coroutines at a time; the loop starts with the first job."""

    def __init__(self, context: Context, settle: Callable[[Ended], None]) -> None:
        self._concurrency = context.options.concurrency
        self._holdings = context.holdings
        # Called with each job when its handler has ended.
        self._settle = settle
        self._thread = WorkerThread("nobroker-loop", self._run, context.crash)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: deque[Held] = deque()
        self._tasks: dict[asyncio.Task[None], Held] = {}
        self._ready = threading.Event()
        self._is_stopping = False

    def submit(self, held: Held) -> None:
        """Have a job run as soon as there is room on the loop."""
        if self._loop is None:
            self._thread.start()
            self._ready.wait()
            if self._loop is None:
                # The loop could not be made: the worker ends, and releases the job.
                return
        self._waiting.append(held)
        self._call(self._fill)

    def stop(self, timeout: float | None = None) -> bool:
        """End the loop when its tasks have ended; cancel them after `timeout` seconds."""
        if self._loop is None or not self._thread.is_alive():
            return True
        until = None if timeout is None else monotonic() + timeout
        while self._tasks and (until is None or monotonic() < until):
            time.sleep(0.01)
        for held in list(self._tasks.values()):
            held.interrupted = True
            if held.cancel is not None:
                held.cancel()
        until = monotonic() + STOP_GRACE
        while self._tasks and monotonic() < until:
            time.sleep(0.01)
        self._is_stopping = True
        self._call(self._loop.stop)
        self._thread.join(STOP_GRACE)
        return not self._tasks

    def _call(self, function: Callable[..., Any]) -> None:
        loop = self._loop
        if loop is not None and not loop.is_closed():
            loop.call_soon_threadsafe(function)

    def _run(self) -> None:
        try:
            self._loop = asyncio.new_event_loop()
        finally:
            self._ready.set()
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()
        while not self._is_stopping:
            logger.error(
                "A handler has stopped the event loop of this worker, which goes on. Find the call "
                "of loop.stop() and remove it."
            )
            self._loop.run_forever()
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        if not self._tasks:
            self._loop.close()

    def _fill(self) -> None:
        while self._waiting and len(self._tasks) < self._concurrency:
            held = self._waiting.popleft()
            # In a context of its own: a copy would share what was changed in the objects it holds,
            # such as the precision of decimal numbers.
            task = asyncio.create_task(self._one(held), context=ContextVars())
            self._tasks[task] = held
            task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        self._fill()

    async def _one(self, held: Held) -> None:
        error = await run_async(held, self._holdings, self._loop)
        if held.started is not None:
            self._holdings.finished(held)
            self._settle(Ended(held, error, held.ended - held.started))


async def run_async(held: Held, holdings: Holdings, loop: Any = None) -> BaseException | None:
    """Await an async handler in a task of its own; return what it raised, whatever it is.

    If the job was released before it began, the handler is not called and `held.started` is None.
    """
    task = asyncio.ensure_future(_caught(held, holdings))
    if loop is not None:
        held.task = task
        held.cancel = lambda: loop.call_soon_threadsafe(task.cancel)
    try:
        return await task
    except asyncio.CancelledError as error:
        # The task was cancelled before its first step, or because the worker ends.
        return error
    finally:
        held.cancel = None


async def _caught(held: Held, holdings: Holdings) -> BaseException | None:
    # Begun here and not before: while another handler blocks the loop, this job can be released.
    if not holdings.begin(held):
        return None
    error: BaseException | None = None
    try:
        if held.job.task or not held.job.holds("payload_text"):
            # This thread ends before the handler runs.
            async with OwnThread():
                args, kwargs = await sync_to_async(_prepare)(held, holdings)
            # `_prepare` marked the job as waiting again, in case the loop is blocked. It may have
            # been released by now, even though task_started was sent.
            if not holdings.begin(held):
                return None
        else:
            args, kwargs = held.handler.arguments(held)
        async with OwnThread():
            holdings.start_clock(held)
            with tracing.attempt(held):
                value = await held.handler.function(*args, **kwargs)
                held.result = held.handler.stored(held, value)
    except BaseException as problem:
        error = problem
    holdings.stop_clock(held)
    return held.final_error(error)


def _prepare(held: Held, holdings: Holdings) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return what to call a handler with. From then on it waits for the loop, and can be released.

    Runs on a thread: queries and receivers may block.
    """
    read_payload(held)
    arguments: tuple[Sequence[Any], Mapping[str, Any]] = held.handler.arguments(held)
    holdings.wait_again(held)
    return arguments


class OwnThread:
    """Runs the block's sync_to_async calls on a dedicated thread, and closes its connections.

    It is a class, as a generator that outlives its loop would be closed on another thread.
    """

    def __init__(self) -> None:
        self._context: Any = ThreadSensitiveContext()

    async def __aenter__(self) -> None:
        await self._context.__aenter__()

    async def __aexit__(self, *exc_info: Any) -> None:
        try:
            # Only if sync code was called has the context a thread, with connections to close.
            if self._context in SyncToAsync.context_to_thread_executor:
                await sync_to_async(connections.close_all)()
        finally:
            await self._context.__aexit__(*exc_info)
