"""Tracks what an attempt has started, so that its time limit stops all of it and nothing else."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from ... import sql
from . import system
from .sessions import Sessions

_current: ContextVar[Scope | None] = ContextVar("nobroker_scope", default=None)


class Scope:
    """The threads, database sessions, asyncio tasks and subprocesses of one attempt."""

    def __init__(self) -> None:
        self.runner = threading.get_ident()
        self.tasks: set[asyncio.Task[Any]] = set()
        self.pids: set[int] = set()
        # By native id: each thread's connections, and the subprocesses that it already had.
        self._threads: dict[int, tuple[Sessions, set[int]]] = {}
        self._is_interrupted = False
        self._lock = threading.Lock()

    @contextmanager
    def thread(self) -> Iterator[None]:
        """Count what the calling thread does in this block as part of the attempt."""
        thread, sessions = threading.get_native_id(), Sessions.of_this_thread()
        before = system.children(thread=thread)
        with self._lock:
            self._threads[thread] = sessions, before
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            self.pids |= system.children(thread=thread) - before
            with self._lock:
                del self._threads[thread]
            if self._is_interrupted:
                # A late cancel request must not hit the next job's statement.
                sessions.close()

    def interrupt(self, *, for_good: bool = False) -> list[sql.Session]:
        """Return the sessions to cancel or end. With `for_good`, no others can be opened."""
        with self._lock:
            self._is_interrupted = True
            watches = [one for sessions, _ in self._threads.values() for one in sessions.all()]
            return [session for one in watches if (session := one.interrupt(for_good=for_good))]

    def subprocesses(self) -> set[int]:
        """Return the subprocesses that are still running."""
        with self._lock:
            found = [system.children(thread=id) - old for id, (_, old) in self._threads.items()]
        return (self.pids & system.children()).union(*found)

    def join(self) -> None:
        """Cancel the tasks that the handler has left behind, and wait until everything is over."""
        for task in self.tasks.copy():
            with suppress(RuntimeError):  # Its loop is closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
        while self.tasks or len(self._threads) > 1 or self.subprocesses():
            time.sleep(0.05)


def track_loop(loop: Any) -> None:
    """Add what handlers start through an event loop to their scopes. Works for uvloop too."""
    loop.create_task = partial(_create_task, loop.create_task)
    loop.run_in_executor = partial(_run_in_executor, loop.run_in_executor)
    loop.subprocess_exec = partial(_start_subprocess, loop.subprocess_exec)
    loop.subprocess_shell = partial(_start_subprocess, loop.subprocess_shell)


def _create_task(create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    task = create(*args, **kwargs)
    if scope := _current.get():
        scope.tasks.add(task)
        task.add_done_callback(scope.tasks.discard)
    return task


async def _start_subprocess(start: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    transport, protocol = await start(*args, **kwargs)
    if scope := _current.get():
        scope.pids.add(transport.get_pid())
    return transport, protocol


def _run_in_executor(
    run: Callable[..., Any], executor: Executor | None, func: Callable[..., Any], *args: Any
) -> Any:
    scope = _current.get()

    def call() -> Any:
        # All jobs share the threads of the default executor, and so their connections.
        cleanup = Sessions.of_this_thread() if executor is None else nullcontext()
        with cleanup, scope.thread() if scope else nullcontext():
            return func(*args)

    is_thread = executor is None or isinstance(executor, ThreadPoolExecutor)
    return run(executor, call) if is_thread else run(executor, func, *args)
