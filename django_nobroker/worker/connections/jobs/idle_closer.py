"""Closes the connections that idle threads don't need, from other threads.

A connection is never closed while its own thread is busy.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from weakref import WeakKeyDictionary

from ....db.clock import monotonic
from ....threaded_calls import call_on_threads
from ..idle import CLOSE_AFTER
from ..shortage import all_shortages, shortage_of
from .managed import ManagedConnection


class IdleCloser:
    """Lets other threads close the connections of one thread, but only while that is idle.

    They hold a lock while they do, and the thread needs the same lock to become busy.

    Of the threads that run jobs, the last to become idle stays connected to each database, unless
    there is a shortage. Otherwise, a busy site could take every connection in a quiet minute.
    """

    def __init__(self, opened: Callable[[], list[ManagedConnection]], *, runs_jobs: bool) -> None:
        self._opened = opened
        self._runs_jobs = runs_jobs
        self._is_retired = False
        # None while the thread is busy, or has nothing to close.
        self._idle_since: float | None = None
        self._closing = threading.Lock()
        _closers[self] = None

    def mark_idle(self) -> None:
        """Let other threads close the connections. Call it on their own thread."""
        self._idle_since = monotonic()

    def mark_busy(self) -> None:
        """Undo `mark_idle`, and wait for a thread that is closing them. On their own thread."""
        # Only this thread writes the field, so it can read it without the lock.
        if self._idle_since is not None:
            with self._closing:
                self._idle_since = None

    def surplus(self) -> list[ManagedConnection]:
        """Return the connections that should be closed now. From any thread."""
        # Closing can hang, and the watcher would start another thread at each tick.
        if (idle_since := self._idle_since) is None or self._closing.locked():
            return []
        if self._is_retired:
            return self._opened()
        scarce = [one for one in self._opened() if shortage_of(one.alias).is_active]
        if monotonic() - idle_since < CLOSE_AFTER:
            return scarce
        return [one for one in self._opened() if one in scarce or not self._keeps(one.alias)]

    def close_surplus(self) -> None:
        """Close the connections of `surplus`, unless a job has begun since. From any thread."""
        surplus = self.surplus()
        with self._closing:
            # `surplus` ran without the lock. Only this check protects a job that has begun since.
            if self._idle_since is not None:
                for managed in surplus:
                    managed.close_from_other_thread()

    def retire(self) -> None:
        """Close the connections once the thread is idle: it gets no more work. From any thread."""
        self._is_retired = True
        self.close_surplus()

    def _keeps(self, alias: str) -> bool:
        """Return whether this is the job thread that stays connected to a database."""
        # Busy threads don't count, because their jobs may close their connections.
        idle_since = {
            closer: since
            for closer in _all_closers()
            if closer._runs_jobs and (since := closer._idle_since) is not None
            if any(managed.alias == alias for managed in closer._opened())
        }
        return self is max(idle_since, key=idle_since.__getitem__, default=None)


# Unlike a WeakSet, this can be listed while it changes.
_closers: WeakKeyDictionary[IdleCloser, None] = WeakKeyDictionary()


def _all_closers() -> list[IdleCloser]:
    return [closer for reference in _closers.keyrefs() if (closer := reference())]


def close_idle() -> None:
    """Start closing the connections that idle threads don't need. The watcher calls this."""
    call_on_threads([one.close_surplus for one in _all_closers() if one.surplus()], timeout=0)
    for shortage in all_shortages():
        shortage.close_kept_if_needed()
