"""What a connection needs to know of the thread that uses it, and of that thread's attempt."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import FrameType
from typing import Any, Protocol, TypeVar

from ...db.clock import monotonic

T = TypeVar("T")


class WaitClock:
    """How long one thread of an attempt has waited for connections, and whether it may again.

    Only that thread begins and ends a wait. Any thread may call the other methods.
    """

    # False once the attempt is aborted, or has given up waiting for a connection.
    may_wait = True
    # The start of the current wait, and the seconds that earlier ones took.
    _waiting_since = math.inf
    _waited = 0.0

    def own_time(self, since: float) -> float:
        """Return the seconds since a moment, without the waits."""
        return min(monotonic(), self._waiting_since) - since - self._waited

    def begin_wait(self) -> None:
        """Stop `own_time`, unless it is stopped already."""
        self._waiting_since = min(self._waiting_since, monotonic())

    def end_wait(self) -> None:
        """Let `own_time` run again."""
        self._waited += max(0.0, monotonic() - self._waiting_since)
        self._waiting_since = math.inf

    def time_ping(self, ping: Callable[[], bool]) -> bool:
        """Call `ping`, and count its duration as a wait only if the connection is dead."""
        # End any wait in line first, so that it counts as a wait even if the ping succeeds.
        self.end_wait()
        try:
            self.begin_wait()
            if not (is_alive := ping()):
                self.end_wait()
            return is_alive
        finally:
            # Unlike `end_wait`, this leaves the ping's duration in `own_time`.
            self._waiting_since = math.inf

    def forbid_waits(self) -> None:
        """Make the current wait and all later ones fail."""
        self.may_wait = False

    def forget_waits(self) -> None:
        """Forget the finished waits, because the time limit begins again."""
        self._waited = 0.0

    def merge(self, other: WaitClock) -> None:
        """Include another thread's waits. They may overlap with ours, so keep the longer total."""
        self._waited = max(self._waited, other._waited)
        self.may_wait &= other.may_wait


class AttemptThread(Protocol):
    """One thread, while it works for an attempt. `jobs.scope` provides it."""

    clock: WaitClock

    @property
    def runner_connections(self) -> ThreadState:
        """The state of the thread that runs the attempt. This one may be an executor's instead."""

    def raise_pending(self) -> None:
        """Raise the exception that is to interrupt the attempt, if there is one."""

    def execute(self, caller: FrameType, execute: Callable[..., T], *args: Any) -> T:
        """Send a statement so that it can be interrupted."""


class ThreadState:
    """The part of `ThreadConnections` that its connections and other threads read."""

    # Whether its connections must not take a session that another job has had.
    needs_new_sessions = False

    def __init__(self, was_told_to_stop: Callable[[], bool] = lambda: False) -> None:
        # Returns whether the worker was told to stop.
        self.was_told_to_stop = was_told_to_stop
        # Set while the thread works for an attempt.
        self.scoped: AttemptThread | None = None
        # Any thread may set it, to end this one's wait for a shared session.
        self.wakeup = threading.Event()
        # True while middleware runs before the handler.
        self.is_in_middleware = False

    def open_aliases(self) -> list[str]:
        """Return the databases that the thread is connected to. From any thread."""
        return []

    def open_aliases_of_job(self) -> list[str]:
        """Return `open_aliases`, plus the runner's if this thread makes a call for its job."""
        runner = self if self.scoped is None else self.scoped.runner_connections
        return self.open_aliases() + ([] if runner is self else runner.open_aliases())

    def guarding_call(self) -> AbstractContextManager[None]:
        """Return the context in which the package's own calls may reconnect."""
        return nullcontext()
