"""Imports tasks and handlers for a worker whose jobs run on threads.

The claimer imports a module when a job first needs it, so a worker loads nothing for queues that it
doesn't serve. Some modules expect the main thread. An event loop satisfies most of them, and only
one that still fails is imported again there, because a failed import may leave something behind.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from ... import compat
from ...exceptions import NotATask
from ..project import main_thread_advice
from ..runtime.process import is_main_thread
from .loop import ScriptLoop

T = TypeVar("T")

# Seconds between the waiting claimer's checks of whether the worker is stopping.
STOP_CHECK = 0.1


class Imports:
    """Outside `for_threads`, it simply imports on the calling thread."""

    def __init__(self) -> None:
        self._is_for_threads = False
        # Set if the main thread watches the worker, and so is free to import.
        self._wake_main_thread: Callable[[], None] | None = None
        self._is_stopping: Callable[[], bool] = lambda: False
        self._request: tuple[Callable[[], Any], Future[Any]] | None = None

    @contextmanager
    def for_threads(
        self, wake: Callable[[], None], is_stopping: Callable[[], bool]
    ) -> Iterator[None]:
        """Within the block, this thread watches the worker, and `wake` makes it call `retry`."""
        self._is_for_threads = True
        self._is_stopping = is_stopping
        if is_main_thread():
            self._wake_main_thread = wake
            # The claimer borrows this thread's loop, so that all modules get the same one.
            ScriptLoop()
        try:
            yield
        finally:
            self._is_for_threads = False
            self._wake_main_thread = None
            self._request = None

    def load(self, look_up: Callable[[], T], *, is_first_try: bool) -> T:
        """Return the result of a function that imports, or raise its error on this thread."""
        look_up = partial(_forgetting_loop, look_up)
        if not self._is_for_threads:
            return look_up()
        ScriptLoop.restore(None)
        try:
            return look_up()
        except NotATask:
            raise
        except (Exception, SystemExit) as error:
            # A library may word the error in any way. But a broken module is tried again every few
            # seconds, and a stop has to wait while the main thread imports.
            may_need_main_thread = is_first_try or main_thread_advice(error)
            if not may_need_main_thread or self._wake_main_thread is None:
                raise
            result: Future[T] = Future()
            self._request = look_up, result
            self._wake_main_thread()
            while not (result.done() or self._is_stopping()):
                wait([result], STOP_CHECK)
            if not result.done() or result.exception() is not None:
                # The second error may only be a consequence of the first.
                raise
            return result.result()

    @property
    def needs_main_thread(self) -> bool:
        """Whether the claimer is waiting for `retry`."""
        return self._request is not None

    def retry(self) -> None:
        """Repeat the import that has failed on the claimer's thread. For the main thread."""
        if self._request is None:
            return
        look_up, result = self._request
        self._request = None
        ScriptLoop.restore(None)
        try:
            result.set_result(look_up())
        except (Exception, SystemExit) as error:
            result.set_exception(error)


def _forgetting_loop(look_up: Callable[[], T]) -> T:
    """Import. A module that starts Playwright would otherwise bar this thread from the ORM."""
    try:
        return look_up()
    finally:
        if not compat.is_inside_loop():
            compat.forget_running_loop()
