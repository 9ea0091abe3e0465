"""The connections of threads that the worker doesn't manage, such as a project's thread pool.

These may outlive a job, and nothing else would replace one that has died. Each is touched only by
its own thread, because no other can tell when that is safe.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from ... import compat
from ...models import Job
from ...output.logs import about

logger = logging.getLogger("django_nobroker")

# asyncio.run() and sync_to_async() pass it on to the thread that sends the job's queries.
running_job: ContextVar[Job | None] = ContextVar("nobroker_job", default=None)
_warned_handlers: set[str] = set()


class HealthCheck:
    """Pings a connection at its first use after a job has started, and closes it if it is dead."""

    # Replaced whenever a job starts.
    generation = object()

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._checked_in = self.generation
        self._is_connecting = False
        self._connect, connection.connect = connection.connect, self.connect
        # Django calls this before it creates a cursor or begins a transaction.
        self._check = connection.close_if_health_check_failed
        connection.close_if_health_check_failed = self.check

    def connect(self) -> None:
        self._is_connecting = True
        try:
            self._connect()
        finally:
            self._is_connecting = False
        self._checked_in = self.generation

    def check(self) -> None:
        if self._checked_in is not self.generation and self._may_ping():
            self._checked_in = self.generation
            # Django's own check skips connections from its pool, however long a thread keeps them.
            if not self._connection.is_usable():
                self._connection.close()
        self._check()

    def _may_ping(self) -> bool:
        connection = self._connection
        # During connect(), a ping would begin a transaction before autocommit is turned on.
        is_open = connection.connection is not None and not self._is_connecting
        return is_open and connection.autocommit and not connection.in_atomic_block


def track(connection: Any) -> None:
    """Watch a connection that the calling thread has just opened."""
    if not hasattr(connection, "_nobroker_health_check"):
        connection._nobroker_health_check = HealthCheck(connection)
        if compat.is_on_shared_sync_thread():
            connection.execute_wrappers.insert(0, _warn_of_asyncio_run)


def check_at_next_use() -> None:
    """Have each connection pinged at its next use outside a transaction."""
    HealthCheck.generation = object()


def _warn_of_asyncio_run(execute: Callable[..., Any], *args: Any) -> Any:
    if (job := running_job.get()) is not None and job.handler_name not in _warned_handlers:
        _warned_handlers.add(job.handler_name)
        logger.warning(
            "%s: %s queries the database under asyncio.run(), which is outside the job's "
            "transaction and tenant. Use async_to_sync() instead, or make the function async.",
            job,
            job.handler_name,
            extra=about(job),
        )
    return execute(*args)
