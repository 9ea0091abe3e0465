"""Tracks what an attempt has started, so that its time limit stops all of it and nothing else.

Python doesn't record who started a thread or a task, so the functions that start them are wrapped.
Outside an attempt with a time limit, the wrappers only call the originals.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial, partialmethod
from types import MethodType
from typing import Any

from ... import sql
from ...exceptions import JobTimeout
from . import system
from .sessions import Sessions

# Packages whose threads serve the whole process, though the first job to use them starts them.
SHARED_THREADS = ("psycopg_pool", "sentry_sdk", "opentelemetry")

_current: ContextVar[Scope | None] = ContextVar("nobroker_scope", default=None)


class Scope:
    """The threads, database sessions, asyncio tasks and subprocesses of one attempt."""

    def __init__(self) -> None:
        _track_threads()
        self.runner = threading.get_ident()
        self.tasks: set[asyncio.Task[Any]] = set()
        self.pids: set[int] = set()
        # Each thread's connections, its native id and the subprocesses that it already had.
        self._threads: dict[Sessions, tuple[int, set[int]]] = {}
        self._is_interrupted = self._is_closed = self._is_joined = False
        self._pid = os.getpid()
        self._lock = threading.Lock()

    @staticmethod
    def current() -> Scope | None:
        """Return the caller's scope. A fork, or a callback that outlives it, has none."""
        scope = _current.get()
        return scope if scope and not scope._is_joined and scope._pid == os.getpid() else None

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with self.thread():
            return function(*args, **kwargs)

    @contextmanager
    def thread(self) -> Iterator[None]:
        """Count what the calling thread does in this block as part of the attempt."""
        thread, sessions = threading.get_native_id(), Sessions.of_this_thread()
        before = system.children(thread=thread)
        with self._lock:
            if self._is_closed:
                raise JobTimeout("The attempt that scheduled this call has ended.")
            self._threads[sessions] = thread, before
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            self.pids |= system.children(thread=thread) - before
            with self._lock:
                del self._threads[sessions]
            if self._is_interrupted:
                # A late cancel request must not hit the next job's statement.
                sessions.close()

    def interrupt(self, *, for_good: bool = False) -> list[sql.Session]:
        """Return the sessions to cancel or end. With `for_good`, no others can be opened."""
        with self._lock:
            self._is_interrupted = True
            self._is_closed |= for_good
            watches = [one for sessions in self._threads for one in sessions.all()]
            return [session for one in watches if (session := one.interrupt(for_good=for_good))]

    def subprocesses(self) -> set[int]:
        """Return the subprocesses that are still running."""
        with self._lock:
            found = [system.children(thread=id) - old for id, old in self._threads.values()]
        return (self.pids & system.children()).union(*found)

    def join(self) -> None:
        """Cancel the tasks that the handler has left behind, and wait until everything is over."""
        with self._lock:
            self._is_closed = True
        for task in self.tasks.copy():
            with suppress(RuntimeError):  # Its loop is closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
        while self.tasks or len(self._threads) > 1 or self.subprocesses():
            time.sleep(0.05)
        self._is_joined = True


@cache
def _track_threads() -> None:
    thread: Any = threading.Thread
    executor: Any = ThreadPoolExecutor
    thread.start = partialmethod(_start_thread, thread.start)
    executor.submit = partialmethod(_submit, executor.submit)


def _start_thread(thread: Any, start: Callable[..., None]) -> None:
    if scope := Scope.current():
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if not caller.startswith(SHARED_THREADS):
            run = thread.run
            # A method, because Sentry unbinds it.
            thread.run = MethodType(lambda self: scope.run(run), thread)
    start(thread)


def _submit(executor: Any, submit: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    scope = Scope.current()
    # InterpreterPoolExecutor pickles its calls.
    if scope is None or type(executor).__module__ == "concurrent.futures.interpreter":
        return submit(executor, *args, **kwargs)
    # The call belongs to the attempt. The executor's threads don't: other jobs may share them.
    token = _current.set(None)
    try:
        return submit(executor, scope.run, *args, **kwargs)
    finally:
        _current.reset(token)


def track_loop(loop: Any) -> None:
    """Add what handlers start through an event loop to their scopes. Works for uvloop too."""
    loop.create_task = partial(_create_task, loop.create_task)
    loop.subprocess_exec = partial(_start_subprocess, loop.subprocess_exec)
    loop.subprocess_shell = partial(_start_subprocess, loop.subprocess_shell)


def _create_task(create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    task = create(*args, **kwargs)
    if scope := Scope.current():
        scope.tasks.add(task)
        task.add_done_callback(scope.tasks.discard)
    return task


async def _start_subprocess(start: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    transport, protocol = await start(*args, **kwargs)
    if scope := Scope.current():
        scope.pids.add(transport.get_pid())
    return transport, protocol
