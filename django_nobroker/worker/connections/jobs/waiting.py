"""A managed thread's wait for a connection, which doesn't count towards its job's time limit."""

from __future__ import annotations

import time
from collections.abc import Callable

from django.db import Error

from .... import sql
from ..shortage import shortage_of
from ..thread_state import ThreadState


class ThreadWaiter:
    """The calling thread as a `shortage.Waiter`, while it opens one connection."""

    def __init__(self, thread: ThreadState) -> None:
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
        return any(shortage_of(alias).is_active for alias in self._thread.open_aliases_of_job())

    def pause(self, seconds: float) -> bool:
        if (scoped := self._scoped) is None:
            time.sleep(seconds)
            return True
        if scoped.clock.may_wait:
            scoped.clock.begin_wait()
            time.sleep(seconds)
        scoped.raise_pending()
        return scoped.clock.may_wait
