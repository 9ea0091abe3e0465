"""Lets the worker's own threads take turns on one connection."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import Error, connections

from .... import sql
from ..replacing import discard, is_own_thread, take_own
from ..shortage import shortage_of

# Seconds that a thread waits for the housekeeping connection before it uses one of its own.
SHARE_WAIT = 0.5


class HousekeepingConnection:
    """One connection for threads of a worker that are rarely busy at once.

    Those are the renewer and maintenance. With one slot, the claimer joins them, and so does the
    completer if there is a listener. In a shortage, both always do. A thread that would have to
    wait for long opens a spare connection, so that a hanging statement can't stop the renewals.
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
        self._give_up_own()
        own, common = connections[self._alias], self._connection or connections[self._alias]
        try:
            connections[self._alias] = common
            yield
        finally:
            if connections[self._alias] is not common and self._connection is common:
                # It broke, and was discarded.
                self.start()
            connections[self._alias] = own
            self._lock.release()

    def _give_up_own(self) -> None:
        """Close this thread's connection. In a shortage, it may become the shared one instead."""
        own, common = connections[self._alias], self._connection
        if common in (None, own) or own.connection is None or not is_own_thread():
            return
        if common.connection is None and shortage_of(self._alias).is_active:
            own.inc_thread_sharing()
            self._connection = own
            take_own(self._alias)
        else:
            discard(self._alias)

    def _acquire(self, wait: float) -> bool:
        if self._lock.acquire(blocking=False):
            return True
        # A thread with a spare connection uses that, or it would wait before each statement.
        has_own = connections[self._alias].connection is not None
        keeps_own = has_own and not shortage_of(self._alias).is_active
        return not keeps_own and self._lock.acquire(timeout=wait)

    def close(self) -> None:
        """Stop sharing, and close the connection unless a thread hangs on it."""
        if self._connection is not None and self._lock.acquire(timeout=SHARE_WAIT):
            common, self._connection = self._connection, None
            self._lock.release()
            with suppress(Error):
                common.close()
