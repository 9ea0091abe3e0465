"""Lets the worker's own threads take turns on one connection."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import (
    Error,
    connections,
)

from ... import sql
from .thread_connection import discard, is_own_thread

# Seconds that a thread waits for a shared connection before it uses one of its own.
SHARE_WAIT = 0.5


class SharedConnection:
    """One connection for threads of a worker that are rarely busy at once.

    With one slot that is all of them; with more, the claimer and the completer have their own. A
    thread that would have to wait for long opens a spare one, so that a statement that hangs cannot
    keep leases from being renewed.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connection: Any = None
        self._lock = threading.RLock()

    def start(self) -> None:
        """Begin sharing. Until then, and after `close`, `borrow` does nothing."""
        self._connection = sql.own_connection(self._alias)
        self._connection.inc_thread_sharing()

    @contextmanager
    def borrow(self, wait: float | None = None) -> Iterator[None]:
        """Make it the calling thread's connection in this block, if it is free in time."""
        if self._connection is None or not self._acquire(SHARE_WAIT if wait is None else wait):
            yield
            return
        own, shared = connections[self._alias], self._connection or connections[self._alias]
        try:
            if own is not shared and own.connection is not None and is_own_thread():
                discard(self._alias)
                own = connections[self._alias]
            connections[self._alias] = shared
            yield
        finally:
            if connections[self._alias] is not shared and self._connection is shared:
                # It broke, and was discarded.
                self.start()
            connections[self._alias] = own
            self._lock.release()

    def close_spare(self) -> None:
        """Close the calling thread's spare connection, if the shared one is free again."""
        with self.borrow(0.0):
            pass

    def _acquire(self, wait: float) -> bool:
        if self._lock.acquire(blocking=False):
            return True
        # A thread that has had to open its own would otherwise wait before each statement.
        has_own = connections[self._alias].connection is not None
        return not has_own and self._lock.acquire(timeout=wait)

    def close(self) -> None:
        """Stop sharing, and close the connection unless a thread hangs on it."""
        if self._connection is not None and self._lock.acquire(timeout=SHARE_WAIT):
            shared, self._connection = self._connection, None
            self._lock.release()
            with suppress(Error):
                shared.close()
