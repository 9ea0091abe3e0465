"""Ends attempts that take longer than their time limit.

The limit is per attempt: the policy's `timeout`, else the queue's. `Holdings.start_clock` sets it.

A handler on the event loop is cancelled. For one on a thread, as all atomic ones are, its running
SQL statement is cancelled: that ends most handlers that hang. One that still runs five seconds
later is given up. Its attempt fails, a thread's database sessions are ended to free their locks,
and the worker stops, because only the end of the process ends a thread.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable, Iterable
from threading import Event, Thread
from types import FrameType, TracebackType
from typing import Any

from django.db import connections

from ... import sql
from ...clock import monotonic
from ...exceptions import JobTimeout
from ...logs import about
from ..context import Context
from ..holdings import Ended, Held
from ..runtime.link import release_write_lock
from ..runtime.sessions import OnSession
from .runner import run_plain

logger = logging.getLogger("django_nobroker")

# Seconds that a handler has to end after it was cancelled.
GRACE = 5.0
# Seconds that SQLite has to end the session of a handler that is given up.
LOCK_GRACE = 1.0
# Seconds that the event loop has to answer, unless the handler blocks it.
LOOP_GRACE = 1.0


class Timeouts:
    """Checked by the main thread, several times a second."""

    def __init__(self, context: Context, settle: Callable[[Ended], None]) -> None:
        self._context = context
        self._settle = settle
        # Whether a handler was given up: it may run until the process ends.
        self.limit_was_ignored = False

    def check(self) -> None:
        """Cancel what is over its limit, and give up what was cancelled and still runs."""
        holdings, now = self._context.holdings, monotonic()
        for held in list(holdings.limited.values()):
            if not _is_due(held, now):
                continue
            with holdings.clock_lock:
                if held.key not in holdings.limited or not _is_due(held, now):
                    # It has just ended, and its thread may run another job. Or it has only just got
                    # the write lock, and its limit begins anew.
                    continue
                is_ignored = held.timed_out is not None
                if is_ignored:
                    del holdings.limited[held.key]
                done = self._end(held, now, _end_session if is_ignored else _cancel_statement)
            if is_ignored:
                self._give_up(held, now, done)

    def _end(self, held: Held, now: float, on_session: OnSession) -> Event:
        """Cancel a handler, or end its database sessions; return an event set on completion."""
        done = Event()
        if held.timed_out is None:
            seconds = now - (held.started or now)
            message = f"{held.job} still ran after {seconds:.1f} s, longer than its limit."
            held.timed_out = JobTimeout(message)
            held.times_out_at = now + GRACE
        cancel = held.cancel
        if cancel is not None:
            # Its traceback comes with the CancelledError, unless it ignores that.
            cancel()
            if held.task is not None:
                held.task.get_loop().call_soon_threadsafe(done.set)
            return done
        held.timed_out.__traceback__ = held.timed_out.__traceback__ or stack_of(held.thread)
        if held.sessions is not None:
            # On another thread: a server may take its time.
            Thread(
                target=_call, args=[held.sessions.each_open(on_session), done], daemon=True
            ).start()
        return done

    def _give_up(self, held: Held, now: float, ended: Event) -> None:
        self.limit_was_ignored = True
        logger.error(
            "%s: its handler %s ignores its time limit. The job fails, and the worker stops: only "
            "the end of the process ends the handler.",
            held.job,
            held.handler.name,
            extra=about(held.job),
        )
        is_blocking = held.handler.on_loop and not ended.wait(LOOP_GRACE)
        if held.timed_out is not None and held.timed_out.__traceback__ is None:
            task = held.task
            held.timed_out.__traceback__ = (
                stack_of(held.thread) if task is None or is_blocking else stack_of_task(task)
            )
        self._context.holdings.finished(held)
        self._settle(Ended(held, held.timed_out, now - (held.started or now)))
        # Nothing else can end beside a coroutine that blocks the event loop, or an atomic handler
        # that keeps SQLite's write lock.
        dialect = sql.dialect(connections[self._context.alias])
        has_lock = held.handler.policy.atomic and dialect.has_single_writer
        if has_lock and ended.wait(LOCK_GRACE):
            release_write_lock(held.thread or 0)
            has_lock = False
        self._context.stop(at_once=is_blocking or has_lock)


def _is_due(held: Held, now: float) -> bool:
    return held.times_out_at is not None and now >= held.times_out_at


def _cancel_statement(dialect: sql.Dialect, alias: str, session: Any, number: int) -> None:
    dialect.cancel_statement(alias, session, number)


def _end_session(dialect: sql.Dialect, alias: str, session: Any, number: int) -> None:
    dialect.end_session(alias, session, number)


def _call(end: Callable[[], bool], done: Event) -> None:
    if end():
        done.set()


def stack_of(thread: int | None) -> TracebackType | None:
    """Return where a handler on another thread is, as the traceback of an error raised there."""
    frame: FrameType | None = sys._current_frames().get(thread or 0)
    frames = []
    while frame is not None and frame.f_code is not run_plain.__code__:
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
