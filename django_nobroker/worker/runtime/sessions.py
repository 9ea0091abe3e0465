"""The connections that handlers use: kept between jobs, and clean for the next one.

A handler may leave a transaction open, turn autocommit off, change its session's settings or
break its connection. What it left behind is rolled back with the connection it was left on.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from ... import sql
from ...clock import monotonic
from . import link
from .answer_timeout import AnswerTimeout
from .link import discard

logger = logging.getLogger("django_nobroker")

# What can be done with a session: takes its dialect, alias and driver's connection, and its number.
OnSession = Callable[[sql.Dialect, str, Any, int], None]

# If the last job began longer ago than this many seconds, connections are tested before the next.
IDLE = 1.0
# Statements that begin like this leave the session as it was. After any other one (SET, LOCK,
# PRAGMA, CREATE TEMP ...) the handler's connection is closed at the end of its job.
HARMLESS = (
    "SELECT",
    "INSERT",
    "UPDATE",
    "DELETE",
    "WITH",
    "SAVEPOINT",
    "RELEASE",
    "ROLLBACK TO",
    "EXPLAIN",
    "MERGE",
    "VALUES",
    "REPLACE",
)
# In a transaction the effect of these ends with it, so there they are harmless too. On MySQL they
# change the session or the next transaction, and are not.
LOCAL: tuple[str, ...] = ("SET LOCAL", "SET TRANSACTION", "SET CONSTRAINTS")
# Words that make any statement change the session.
LASTING = ("SET_CONFIG", "ADVISORY_LOCK", "GET_LOCK")
# Django's atomic() sends this on SQLite. It is harmless where the driver can tell that a
# transaction was left open.
OPENING: tuple[str, ...] = ("BEGIN",)


class _Here(threading.local):
    """What is known of the calling thread: whether one of its connections may be open."""

    may_be_open = True


_here = _Here()


@receiver(connection_created, dispatch_uid="nobroker.sessions")
def _note_opened(**kwargs: Any) -> None:
    _here.may_be_open = True


class Sessions:
    """The handlers' connections of one thread."""

    def __init__(self) -> None:
        self._watches: dict[str, _Watch] = {}
        # The driver's session of each open connection, and its number on the server.
        self._numbers: dict[Any, tuple[Any, int]] = {}
        self._checked_at = monotonic()
        self._answer_timeout = AnswerTimeout()
        for alias in connections:
            # An alias whose driver is not installed here is of no use to any handler.
            with contextlib.suppress(ImproperlyConfigured, ImportError):
                self._watch(alias)

    def before_job(self) -> None:
        """Drop connections that died while they were idle, or with one of the worker's own."""
        if not _here.may_be_open:
            return
        # From before the last job, not after it: a handler may hold a connection through a break
        # without using it.
        before, self._checked_at = self._checked_at, monotonic()
        has_broken = link.last_break() >= before
        if not has_broken and self._checked_at - before < IDLE:
            # Too soon for a ping. But unread data on a socket most likely means a closed session.
            for connection, (session, _) in list(self._numbers.items()):
                if connection.connection is session and sql.has_spoken(session):
                    self._replace(connection.alias)
            return
        for connection in self._open():
            # After a break, replace without a ping: on a dead connection it is slow to time out.
            if has_broken or not self._is_usable(connection):
                self._replace(connection.alias)

    def after_job(self) -> None:
        """Roll back and close what a handler did not leave as it found it."""
        if not _here.may_be_open:
            # Looking at each of them would cost as much as running the job.
            return
        for connection in self._open():
            if self._is_dirty(connection) or not is_clean(connection):
                self._replace(connection.alias)
            elif sql.pool_size(connection) is not None:
                # Back to the pool: another thread may wait for it.
                self._numbers.pop(connection, None)
                connection.close()
            elif connection.queries_logged:
                connection.queries_log.clear()

    def replace(self) -> None:
        """Close all of them; the next job gets new ones."""
        for connection in self._open():
            self._replace(connection.alias)

    def each_open(self, call: OnSession) -> Callable[[], bool]:
        """Return a function that makes this call for each connection that is open now.

        The list is taken now because the function runs later, on another thread, when the runner
        may have begun its next job. The function returns whether all calls succeeded.
        """
        found = list(self._numbers.items())

        def call_all() -> bool:
            failed = 0
            for connection, (session, number) in found:
                try:
                    call(sql.dialect(connection), connection.alias, session, number)
                except Exception:
                    # It may have ended meanwhile.
                    failed += 1
            return not failed

        return call_all

    def close(self) -> None:
        """Close all of them."""
        for connection in self._open():
            discard(connection.alias)

    def _open(self) -> list[Any]:
        found = [
            connection
            for connection in connections.all(initialized_only=True)
            if connection.connection is not None or connection.in_atomic_block
        ]
        _here.may_be_open = bool(found)
        return found

    def _is_usable(self, connection: Any) -> bool:
        with self._answer_timeout.on(connection):
            return bool(connection.is_usable())

    def _is_dirty(self, connection: Any) -> bool:
        watch = self._watches.get(connection.alias)
        # A handler that put another wrapper in the place of the watched one is not trusted.
        return watch is None or watch not in connection.execute_wrappers or watch.dirty

    def _replace(self, alias: str) -> None:
        self._numbers.pop(connections[alias], None)
        discard(alias)
        self._watch(alias)

    def _watch(self, alias: str) -> None:
        connection: Any = connections[alias]
        watch = self._watches[alias] = _Watch()
        connection.execute_wrappers.append(watch)
        connect = connection.connect

        def connect_and_forget() -> None:
            connect()
            while sql.pool_size(connection) is not None and not self._is_usable(connection):
                # It died in the pool, which must not get it back alive.
                connection.connection.close()
                connection.close()
                connect()
            # What Django and the project set up for a new session is not the handler's doing.
            watch.dirty = False
            number = sql.dialect(connection).session_number(connection)
            self._numbers[connection] = connection.connection, number

        connection.connect = connect_and_forget


def report_needs(connection: Any, concurrency: int) -> None:
    """Log how many sessions a worker needs, where there may be too few."""
    needed, size = sql.needed_sessions(concurrency), sql.pool_size(connection)
    if size is not None and size < needed:
        logger.warning(
            "The handlers of this worker use up to %s connections, and the pool of the database %r "
            'has %s: jobs may wait for each other. Set "max_size" in the "pool" of OPTIONS to %s.',
            needed,
            connection.alias,
            size,
            needed,
        )
    with contextlib.suppress(Error):
        # Only if already connected: this hint must not delay start-up.
        if connection.connection is not None and sql.has_pooler(connection):
            logger.info(
                "The database %r is behind a pooler. In session mode it needs %s connections for "
                "this worker: with fewer, jobs wait.",
                connection.alias,
                needed + sql.OWN,
            )


class _Watch:
    """An execute wrapper that notices statements which change the session."""

    __slots__ = ("dirty",)

    def __init__(self) -> None:
        self.dirty = False

    def __call__(
        self, execute: Callable[..., Any], statement: Any, params: Any, many: bool, context: Any
    ) -> Any:
        if not self.dirty:
            connection = context["connection"]
            dialect = sql.dialect(connection)
            allowed = OPENING if dialect.reports_transactions else ()
            if connection.in_atomic_block and dialect.has_local_settings:
                allowed += LOCAL
            self.dirty = changes_session(str(statement), allowed)
        return execute(statement, params, many, context)


def changes_session(statement: str, allowed: tuple[str, ...] = ()) -> bool:
    """Return whether a statement changes its session, judged by its text.

    `allowed` are first words that do no harm here, beside those that never do.
    """
    text = statement.strip(" \t\r\n(;").upper()
    # What comes after a semicolon is a statement of its own.
    return (
        not text.startswith(HARMLESS + allowed)
        or ";" in text
        or any(word in text for word in LASTING)
    )


def is_clean(connection: Any) -> bool:
    """Return whether a connection is outside any transaction and has not failed."""
    try:
        return (
            connection.connection is not None
            and not connection.in_atomic_block
            and not connection.needs_rollback
            and not connection.errors_occurred
            and connection.autocommit == connection.settings_dict["AUTOCOMMIT"]
            and sql.dialect(connection).session_is_idle(connection)
        )
    except Exception:
        # A driver's session that cannot even be asked, such as one that was closed beneath Django.
        return False
