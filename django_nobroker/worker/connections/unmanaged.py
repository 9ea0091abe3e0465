"""The connections of threads that the worker doesn't manage, such as a project's thread pool.

These may outlive a job, and nothing else would replace one that has died. Each is touched only by
its own thread, because no other can tell when that is safe.

A connection is checked after any job starts, and never replaced while autocommit is off. With
Django's pool, the new one may be dead too unless CONN_HEALTH_CHECKS is set. A new session lacks
what the thread has set up with SET or an advisory lock, so in that case one query fails first.
"""

from __future__ import annotations

import logging
import re
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from traceback import walk_stack
from typing import Any

from ... import compat, sql
from ...log import running_claim
from ...output.logs import about
from ...sql.statements import LOCAL, changes_session

logger = logging.getLogger("django_nobroker")

_warned_handlers: set[str] = set()

# A statement that writes, also after comments or in a WITH clause.
WRITE = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE)\s",
    re.IGNORECASE | re.DOTALL,
)
# The modules whose writes may be repeated: caches, log handlers and a job's progress.
REPEATABLE = ("django.core.cache.backends.db", "logging", "django_nobroker.transitions.progress")


class HealthCheck:
    """Pings a connection at its first use after a job has started, and closes it if it is dead."""

    # Each job that starts, on any thread, begins a new generation.
    generation = object()

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._driver, self._checked_generation = connection.connection, self.generation
        # Django calls this before it creates a cursor or sets autocommit, as connect() does.
        self._check = connection.close_if_health_check_failed
        connection.close_if_health_check_failed = self.check
        # Whether the session may hold what a new one would lack: a lock, setting or transaction.
        self._is_changed = False
        connection.execute_wrappers.insert(0, self._execute)

    def session_opened(self) -> None:
        """Forget earlier statements, including those with which Django sets up every session."""
        self._is_changed = False

    def _execute(self, execute: Callable[..., Any], statement: Any, *args: Any) -> Any:
        if not self._is_changed:
            allowed = LOCAL if self._connection.in_atomic_block else ()
            self._is_changed = changes_session(str(statement), allowed)
        result = execute(statement, *args)
        # The session works, whatever failed before. Django concludes the same after a commit.
        self._connection.errors_occurred = False
        return result

    def check(self) -> None:
        driver = self._connection.connection
        if driver is None or driver is not self._driver:
            # A new session needs no ping, and connect() may still be setting it up.
            self._driver, self._checked_generation = driver, self.generation
        elif self._checked_generation is not self.generation:
            # A project's other databases may use any backend, even one that can't be pinged.
            with suppress(Exception):
                self._close_if_dead()
        self._check()

    def _close_if_dead(self) -> None:
        if not self._may_ping():
            return
        self._checked_generation = self.generation
        # Django's own check skips connections from its pool, however long a thread keeps them.
        if not self._connection.is_usable():
            self._connection.close()

    def _may_ping(self) -> bool:
        """Return whether it is safe to ping the session, and to replace it if it is dead."""
        connection = self._connection
        if connection.in_atomic_block or not connection.autocommit:
            return False
        # A pool may lend the same session again, with autocommit off until connect() has set it.
        if not getattr(self._driver, "autocommit", True):
            return False
        dialect = sql.dialect(connection)
        if connection.errors_occurred:
            # The code has seen the error. A ping would also fail in a transaction that is aborted.
            return dialect.session_is_sound(connection)
        # Code that relies on the state of its session must get an error if that is lost.
        return not self._is_changed and dialect.session_is_idle(connection)


def track(connection: Any) -> None:
    """Watch a connection that the calling thread has just opened."""
    if not hasattr(connection, "_nobroker_health_check"):
        connection._nobroker_health_check = HealthCheck(connection)
        if compat.is_on_shared_sync_thread():
            connection.execute_wrappers.insert(0, _watch_asyncio_run)
    connection._nobroker_health_check.session_opened()


def check_at_next_use() -> None:
    """Have each connection pinged at its next use outside a transaction."""
    HealthCheck.generation = object()


def _watch_asyncio_run(execute: Callable[..., Any], *args: Any) -> Any:
    # asyncio.run() and sync_to_async() pass the context on to the thread that sends the queries.
    claimed = running_claim()
    # Under sync_to_async(run_due), that thread is the job's own.
    if claimed is None or claimed.runner_thread == threading.get_ident():
        return execute(*args)
    job = claimed.job
    if job.handler_name not in _warned_handlers:
        _warned_handlers.add(job.handler_name)
        logger.warning(
            "%s: %s queries the database under asyncio.run(), which is outside the job's "
            "tenant. Use async_to_sync() instead, or make the function async.",
            job,
            job.handler_name,
            extra=about(job),
        )
    result = execute(*args)
    statement, *_, context = args
    if claimed.is_in_transaction and context["connection"].alias == job._state.db:
        claimed.has_escaped_writes |= _has_written(str(statement), context["cursor"])
    return result


def _has_written(statement: str, cursor: Any) -> bool:
    """Return whether the caller's statement has changed rows, and must not be repeated."""
    # SQLite counts the rows of RETURNING only as they are fetched.
    if not WRITE.match(statement) or (cursor.rowcount == 0 and cursor.description is None):
        return False
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe()))
    return not any(module in REPEATABLE for module in modules)
