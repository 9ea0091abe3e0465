"""Ends attempts that take longer than their time limit.

The limit is per attempt: the policy's `timeout`, else the queue's.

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
from ..held import Ended, Held, Phase
from ..runtime.link import release_write_lock
from ..runtime.sessions import OnSession
from .pipeline import run_attempt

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
        # When the attempts that were cancelled are given up.
        self._grace_ends: dict[Held, float] = {}

    def check(self) -> None:
        """Cancel what is over its limit, and give up what was cancelled and still runs."""
        overdue = [held for held in self._context.holdings.all() if held.is_overdue]
        now = monotonic()
        self._grace_ends = {held: self._grace_ends.get(held, now + GRACE) for held in overdue}
        for held in overdue:
            if held.aborted_by is None:
                self._cancel(held)
            elif now >= self._grace_ends[held]:
                self._give_up(held, held.aborted_by)

    def _cancel(self, held: Held) -> None:
        error = JobTimeout(
            f"{held.job} still ran after {held.elapsed:.1f} s, longer than its limit."
        )
        if held.task is None:
            # That of a coroutine comes with its CancelledError.
            error.__traceback__ = stack_of(held.thread)
        cancel = _on_sessions(held, _cancel_statement, Event())
        if held.abort(error):
            cancel.start()

    def _give_up(self, held: Held, error: BaseException) -> None:
        ended, answered, task = Event(), Event(), held.task
        end = _on_sessions(held, _end_session, ended)
        is_blocking = False
        if task is not None and held.on_loop:
            task.get_loop().call_soon_threadsafe(answered.set)
            is_blocking = not answered.wait(LOOP_GRACE)
        error.__traceback__ = error.__traceback__ or (
            stack_of(held.thread) if task is None or is_blocking else stack_of_task(task)
        )
        holdings = self._context.holdings
        if not holdings.finish(Ended(held, error, held.elapsed), self._settle, Phase.RUNNING):
            return
        self._context.stop()
        end.start()
        self.limit_was_ignored = True
        logger.error(
            "%s: its handler %s ignores its time limit. The job fails, and the worker stops: only "
            "the end of the process ends the handler.",
            held.job,
            held.handler.name,
            extra=about(held.job),
        )
        # Nothing else can end beside a coroutine that blocks the event loop, or an atomic handler
        # that keeps SQLite's write lock.
        dialect = sql.dialect(connections[self._context.alias])
        has_lock = held.handler.policy.atomic and dialect.has_single_writer
        if has_lock and ended.wait(LOCK_GRACE):
            release_write_lock(held.thread or 0)
            has_lock = False
        self._context.stop(at_once=is_blocking or has_lock)


def _cancel_statement(dialect: sql.Dialect, alias: str, session: Any, number: int) -> None:
    dialect.cancel_statement(alias, session, number)


def _end_session(dialect: sql.Dialect, alias: str, session: Any, number: int) -> None:
    dialect.end_session(alias, session, number)


def _on_sessions(held: Held, action: OnSession, done: Event) -> Thread:
    """Return a thread that acts on the sessions which are open now: a server may take its time."""
    act = held.sessions.each_open(action) if held.sessions else bool
    return Thread(target=lambda: done.set() if act() else None, daemon=True)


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
