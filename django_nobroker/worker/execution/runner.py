"""Runs plain handlers on threads."""

from __future__ import annotations

import os
import queue
import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, NoReturn

from django.db import Error, connections

from ...clock import monotonic
from ...models import Job
from ...outcomes import Snooze
from ..context import Context
from ..holdings import Ended, Held
from ..runtime.sessions import Sessions
from ..runtime.threads import WorkerThread
from . import tracing
from .atomic import run_atomic
from .tasks import Forwarder

# If a payload could not be read, its job is tried again after this many seconds.
UNREAD_PAUSE = 1.0


class Runner:
    """Up to `concurrency` threads, started when there is work for them."""

    def __init__(self, context: Context, settle: Callable[[Ended], None]) -> None:
        self._context = context
        self._holdings = context.holdings
        # Called with each job when its handler has ended.
        self._settle = settle
        self._inbox: queue.SimpleQueue[Held | None] = queue.SimpleQueue()
        self._threads: list[WorkerThread] = []

    def submit(self, held: Held) -> None:
        """Have a job run as soon as a thread is free."""
        self._inbox.put(held)
        if len(self._threads) < self._context.options.concurrency:
            thread = WorkerThread(
                f"nobroker-runner-{len(self._threads)}", self._run, self._context.crash
            )
            # Fails where the system allows no more threads.
            thread.start()
            self._threads.append(thread)

    def stop(self, timeout: float | None = None) -> bool:
        """End the threads when their handlers have ended; return whether they have."""
        for _ in self._threads:
            self._inbox.put(None)
        until = None if timeout is None else monotonic() + timeout
        for thread in self._threads:
            thread.join(None if until is None else max(0.0, until - monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def _run(self) -> None:
        sessions, thread = Sessions(), threading.current_thread()
        try:
            while (held := self._inbox.get()) is not None:
                # Before anything else: until a job has begun, other threads may release it.
                if self._holdings.begin(held):
                    sessions.before_job()
                    held.sessions = sessions
                    self._holdings.start_clock(held)
                    self._settle(self._one(held, sessions, thread))
        finally:
            sessions.close()

    def _one(self, held: Held, sessions: Sessions, thread: threading.Thread) -> Ended:
        began = monotonic()
        if isinstance(held.handler, Forwarder):
            held.handler.prepare()
        # In a context of its own: no other job finds its language, time zone or variables.
        error = copy_context().run(run_plain, held)
        if threading.main_thread() is thread:
            # The thread that forks is the main thread of the child.
            _end_child(error)
        if held.times_out_at is not None:
            self._holdings.stop_clock(held)
            error = held.final_error(error)
        seconds = monotonic() - began
        if held.timed_out is None:
            sessions.after_job()
        else:
            # The server may still be about to cancel a statement. It must not be the next job's.
            sessions.replace()
        self._holdings.finished(held)
        return Ended(held, error, seconds)


def _end_child(error: BaseException | None) -> NoReturn:
    """End a process that the handler forked and let return, as Python ends a program.

    At once: the connections that it would close are those of the worker.
    """
    code = error.code if isinstance(error, SystemExit) else error is not None
    if error is not None and not isinstance(error, SystemExit):
        sys.excepthook(type(error), error, error.__traceback__)
    os._exit(code if isinstance(code, int) else bool(code))


def read_payload(held: Held) -> None:
    """Read a payload that was too large to come with the lease.

    Raises Snooze if there is no connection to read it with: that costs no attempt, and the pause
    keeps the job from being tried again at once. After any other error the handler meets the same
    one when it reads the payload.
    """
    job = held.job
    if job.holds("payload_text"):
        return
    held.is_large = True
    try:
        _: Any = job.payload_text
    except Job.DoesNotExist:
        # The row was deleted. The settler finds that out, and counts the job as lost.
        raise Snooze(UNREAD_PAUSE) from None
    except Error as error:
        connection = connections[job._state.db or ""]
        # is_usable() needs an open connection.
        if connection.connection is None or not connection.is_usable():
            raise Snooze(UNREAD_PAUSE) from error


def run_plain(held: Held) -> BaseException | None:
    """Run a job on this thread; return what it raised, whatever that is."""
    try:
        if tracing.is_possible():
            with tracing.attempt(held):
                _run(held)
        else:
            _run(held)
    except BaseException as error:
        return error
    return None


def _run(held: Held) -> None:
    read_payload(held)
    handler = held.handler
    args, kwargs = handler.arguments(held)
    if handler.policy.atomic:
        run_atomic(held, args, kwargs)
    else:
        held.result = handler.stored(held, handler.function(*args, **kwargs))
