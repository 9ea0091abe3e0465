"""The connections of threads that the worker doesn't manage, such as a project's thread pool.

These may outlive a job, and nothing else would replace one that has died.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from ... import compat
from ...models import Job
from ...output.logs import about

logger = logging.getLogger("django_nobroker")

# asyncio.run() and sync_to_async() pass it on to the thread that sends the job's queries.
running_job: ContextVar[Job | None] = ContextVar("nobroker_job", default=None)
# Unlike a WeakSet, this can be listed while another thread adds to it.
_connections: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
_warned_handlers: set[str] = set()


def track(connection: Any) -> None:
    """Record a connection that the calling thread has just opened."""
    if connection not in _connections and compat.is_on_shared_sync_thread():
        connection.execute_wrappers.insert(0, _warn_of_asyncio_run)
    _connections[connection] = None


def check_at_next_use() -> None:
    """Have Django ping each connection on its own thread, unless it is in a transaction."""
    for reference in _connections.keyrefs():
        if (connection := reference()) and connection.autocommit and not connection.in_atomic_block:
            compat.request_health_check(connection)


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
