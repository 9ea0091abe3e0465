"""What a worker changes in its process while it runs: signal handlers, and what forks inherit.

A process that a job forks gets the original signal handlers and no open database connection.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from ... import compat, sql
from . import sessions

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_original_handlers: dict[int, Any] = {}
# The stop() of each worker that is running in this process.
_workers: list[Callable[..., None]] = []
_forking = threading.local()
# In a fork, the parent's connections. Their finalizers would end the parent's sessions.
_inherited: list[object] = []

# The threshold of the youngest generation: net allocations between two collections.
YOUNG_OBJECTS = 20_000


def exit_on_signals() -> None:
    """Make SIGINT and SIGTERM exit with code 0, until a worker installs its own handlers."""
    _handle_signals(lambda number, frame: sys.exit(0))


@contextmanager
def running(stop: Callable[..., None], *, handle_signals: bool) -> Iterator[None]:
    """Run a worker in this block. The first signal calls `stop()`, the second stops at once."""
    received = []

    def receive(number: int, frame: object) -> None:
        received.append(number)
        stop(at_once=len(received) > 1)

    _install_hooks()
    handle_signals = handle_signals and threading.current_thread() is threading.main_thread()
    if handle_signals:
        _handle_signals(receive)
    _workers.append(stop)
    try:
        yield
    finally:
        _workers.remove(stop)
        if handle_signals:
            _restore_signals()


def _handle_signals(handler: Callable[[int, Any], None]) -> None:
    for number in STOP_SIGNALS:
        _original_handlers.setdefault(number, signal.signal(number, handler))


def _restore_signals() -> None:
    while _original_handlers:
        signal.signal(*_original_handlers.popitem())


@cache
def _install_hooks() -> None:
    sessions.track_connections()
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child
        )


def _before_fork() -> None:
    # No signal may arrive before the child has its own handlers.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    _forking.sessions = sessions.all_open() if _workers else {}


def _after_fork() -> None:
    del _forking.sessions
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    _restore_signals()
    if _workers:
        _inherited.extend([_forking.sessions, compat.detach_pools()])
    for connection in _forking.sessions:
        if not sql.dialect(connection).is_private(connection):
            connection.connection, connection.in_atomic_block = None, False
    _after_fork()


def raise_gc_threshold() -> None:
    """Collect garbage less often.

    The jobs of one claim are thousands of objects that are freed together: a collection before
    then would find all of them in use.
    """
    often, *seldom = gc.get_threshold()
    if often:
        gc.set_threshold(max(often, YOUNG_OBJECTS), *seldom)
