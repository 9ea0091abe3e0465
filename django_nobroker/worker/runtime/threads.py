"""The threads of a worker."""

from __future__ import annotations

from collections.abc import Callable

from django.db import connections

from ...integrations import telemetry
from .link import take_own
from .standstill import WatchedThread, own_steps


class WorkerThread(WatchedThread):
    """A daemon thread that reports the error which ends it: then the whole worker ends.

    `own` is the alias of a database to which it has a connection that no handler uses.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], None],
        crashed: Callable[[BaseException], None],
        own: str | None = None,
    ) -> None:
        super().__init__(name=name, daemon=True)
        self._work = work
        self._crashed = crashed
        self._own = own

    def join(self, timeout: float | None = None) -> None:
        """Wait for its end, unless it could not be started."""
        if self.ident is not None:
            super().join(timeout)

    def run(self) -> None:
        self.steps = own_steps()
        try:
            if self._own is None:
                self._work()
            else:
                take_own(self._own)
                with telemetry.silence():
                    self._work()
        except BaseException as error:
            self._crashed(error)
        finally:
            # Otherwise, the server would keep a failed thread's sessions open.
            connections.close_all()
