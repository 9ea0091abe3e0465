"""A managed thread's wait for a connection, which doesn't count towards its job's time limit."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from django.db import Error

from .... import sql
from ....db.clock import monotonic
from ..shortage import shortage_of

if TYPE_CHECKING:
    from .managed_thread import ThreadConnections


class WaitClock:
    """How long one thread of an attempt has waited for connections, and whether it may again.

    Only that thread begins and ends a wait. Any thread may call the other methods.
    """

    # False once the attempt is aborted, or has waited in vain.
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
        # The thread may have been waiting in line. That counts whatever the ping finds.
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
        """Take on the waits of another thread of the attempt. They may overlap, so don't add."""
        self._waited = max(self._waited, other._waited)
        self.may_wait &= other.may_wait


class ThreadWaiter:
    """The calling thread as a `shortage.Waiter`, while it opens one connection."""

    def __init__(self, thread: ThreadConnections) -> None:
        self._thread = thread
        self._scoped = thread.scoped

    def connect(self, alias: str, connect: Callable[[], None]) -> None:
        """Call `connect`, and wait in line if the database has no free connection."""
        try:
            shortage_of(alias).connect(connect, self)
        except Error as error:
            if self._scoped is not None and sql.is_refusal(error):
                # A job that catches the error in a loop would never reach its time limit.
                self._scoped.clock.forbid_waits()
            raise
        finally:
            if self._scoped is not None:
                self._scoped.clock.end_wait()

    def was_told_to_stop(self) -> bool:
        return self._thread.was_told_to_stop()

    def holds_scarce(self) -> bool:
        if self._scoped is None:
            return False
        return bool(self._thread.scarce() or self._scoped.runner_connections.scarce())

    def pause(self, seconds: float) -> bool:
        if (scoped := self._scoped) is None:
            time.sleep(seconds)
            return True
        if scoped.clock.may_wait:
            scoped.clock.begin_wait()
            time.sleep(seconds)
        scoped.raise_pending()
        return scoped.clock.may_wait
