"""Decides where a time limit may raise an exception in a running job.

Only the project's own code is interrupted. The queue's code and Django's transaction handling never
are, so a commit is either complete or not begun, and no exception outlives its attempt.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NamedTuple, TypeVar

from .exceptions import JobTimeout

T = TypeVar("T")

_DATABASE = ("django.db.backends.", "django.db.utils.", "django.db.transaction.")
_DRIVERS = ("psycopg.", "psycopg2.", "MySQLdb.", "pymysql.", "mysql.connector.")
# The worker needs the connections and locks of these to save and report the job's outcome. Other
# modules aren't protected: the command replaces the process instead.
_NO_SIGNAL = (
    "django_nobroker.",
    "logging.",
    "importlib._bootstrap.",
    "asgiref.local.",
    *_DATABASE,
)
# The functions of Django's connections that call the callbacks of on_commit().
_CALL_HOOKS = ("on_commit", "run_and_clear_commit_hooks")
# The queries of these record work that is already done, or undo a failed block.
_NO_QUERY = (
    "django_nobroker.celery.",
    "django_nobroker.steps.",
    "django_nobroker.worker.",
    "django.db.transaction.",
)


class Limits(NamedTuple):
    """How another framework's task learns that its time is up."""

    # Raised at the time limit. The attempt fails with JobTimeout whatever this is.
    error: type[BaseException] = JobTimeout
    # Raised after `soft` seconds. The task may catch it and still succeed.
    soft_error: type[BaseException] = JobTimeout
    soft: float | None = None


def interruptible(call: Callable[[], T]) -> T:
    """Call the project's code, in which a time limit may raise an exception."""
    return call()


def may_raise_at_signal(frame: FrameType | None) -> bool:
    """Return whether an exception may be raised at whatever instruction this frame has reached."""
    # In contextlib itself, a block may have been entered that would then never be left.
    return next(_modules(frame), "") != "contextlib." and _is_interruptible(frame, _NO_SIGNAL)


def may_raise_in_hook(frame: FrameType | None) -> bool:
    """Like `may_raise_at_signal`, for the project's code in a callback of on_commit()."""
    caller = frame
    while caller is not None and not _module(caller).startswith(_NO_SIGNAL):
        caller = caller.f_back
    if frame is None or caller is None or caller is frame:
        return False
    is_hook = _module(caller).startswith(_DATABASE) and caller.f_code.co_name in _CALL_HOOKS
    return is_hook and _module(frame) != "contextlib."


def may_suspend(frame: FrameType | None) -> bool:
    """Return whether a greenlet that a job has started may be left at this frame."""
    return not any(name.startswith(_NO_SIGNAL) for name in _modules(frame))


def is_under_worker(frame: FrameType | None) -> bool:
    """Return whether this package has called the frame. A greenlet has a stack of its own."""
    return any(name.startswith("django_nobroker.") for name in _modules(frame))


def may_raise_at_query(frame: FrameType | None) -> bool:
    """Return whether the query that this frame sends may fail with the time limit's exception."""
    return _is_interruptible(frame, _NO_QUERY)


@contextmanager
def current_frame(thread: int | None) -> Iterator[FrameType | None]:
    """Give the innermost frame of another thread. Walk its stack only inside the block."""
    # Python 3.11 may collect garbage while it creates a frame object. If a finalizer then lets the
    # thread return from that frame, the process crashes.
    must_pause = sys.version_info < (3, 12) and gc.isenabled()
    if must_pause:
        gc.disable()
    try:
        yield sys._current_frames().get(thread or 0)
    finally:
        if must_pause:
            gc.enable()


def is_in_database(frame: FrameType | None) -> bool:
    """Return whether a thread whose innermost frame is this one waits for a database."""
    return any(name.startswith(_DATABASE + _DRIVERS) for name in _modules(frame))


def _is_interruptible(frame: FrameType | None, protected: tuple[str, ...]) -> bool:
    while frame is not None and frame.f_code is not interruptible.__code__:
        # Python ignores an exception in a finalizer.
        if _module(frame).startswith(protected) or frame.f_code.co_name == "__del__":
            return False
        frame = frame.f_back
    return frame is not None


def _modules(frame: FrameType | None) -> Iterator[str]:
    while frame is not None:
        yield _module(frame)
        frame = frame.f_back


def _module(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}."
