"""A wake-up flag that is safe in signal handlers."""

from __future__ import annotations

import queue


class Waker:
    """Wakes another thread before its wait times out."""

    def __init__(self) -> None:
        # Not a threading.Event: if a signal arrives while its own thread holds the lock of the
        # event, the handler would wait for ever.
        self._calls: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._called = False

    def wait(self, seconds: float) -> None:
        """Return after `seconds`, or sooner if called since the last wait."""
        try:
            self._calls.get(timeout=max(0.0, seconds))
        except queue.Empty:
            return
        self._called = False

    def wake(self) -> None:
        """End the wait that is under way, or the next one. Safe in a signal handler."""
        if not self._called:
            self._called = True
            self._calls.put(None)
