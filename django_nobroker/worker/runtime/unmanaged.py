"""The connections of threads that the worker doesn't manage, such as a project's thread pool.

These may outlive a job, and nothing else would replace one that has died.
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
    """Has Django ping a connection at its first use after a job has started.

    Only the connection's own thread can tell when a ping is safe. During connect(), for example,
    it would begin a transaction before autocommit is turned on.
    """

    latest_job = object()

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._check = connection.close_if_health_check_failed
        connection.close_if_health_check_failed = self
        self.note_opened()

    def note_opened(self) -> None:
        """Record the session that Django has just set up, which needs no ping."""
        self._driver, self._checked_for = self._connection.connection, self.latest_job

    def __call__(self) -> None:
        if self._checked_for is self.latest_job or not self._may_ping():
            self._check()
            return
        self._checked_for = self.latest_job
        with compat.health_check_due(self._connection):
            self._check()

    def _may_ping(self) -> bool:
        connection = self._connection
        is_set_up = connection.connection is self._driver
        return is_set_up and connection.autocommit and not connection.in_atomic_block


def track(connection: Any) -> None:
    """Record a connection that the calling thread has just opened."""
    if check := vars(connection).get("_nobroker_health_check"):
        check.note_opened()
        return
    connection._nobroker_health_check = HealthCheck(connection)
    if compat.is_on_shared_sync_thread():
        connection.execute_wrappers.insert(0, _warn_of_asyncio_run)


def check_at_next_use() -> None:
    """Have each connection pinged at its next use outside a transaction."""
    HealthCheck.latest_job = object()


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
