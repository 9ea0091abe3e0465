"""Runs the worker's own queries through outages: a broken connection is logged and replaced."""

from __future__ import annotations

import logging
import math
import random
import re
from collections.abc import Callable
from typing import TypeVar

from django.db import (
    DataError,
    Error,
    IntegrityError,
    connections,
)
from django.db.utils import NotSupportedError

from ... import sql
from ...clock import monotonic
from ...output.repeats import RepeatLog
from ...sql import refusals
from ...transitions.conflicts import retry_on_conflict
from .query_timeout import QueryTimeout
from .shared_connection import SharedConnection
from .thread_connection import discard
from .write_lock import write_lock

logger = logging.getLogger("django_nobroker")
Result = TypeVar("Result")

FIRST_PAUSE = 0.1
LONGEST_PAUSE = 5.0
# Errors of the statement, which another connection would not fix.
STATEMENT_ERRORS = (IntegrityError, DataError, NotSupportedError)
_last_break = -math.inf


def last_break() -> float:
    """Return when a connection of the worker's own broke last, by the monotonic clock."""
    return _last_break


class Unreachable(Exception):
    """The database could not be used just now; the connection has been dropped."""


class WorkerConnection:
    """Runs the database work of one thread of a worker, on its own or a shared connection."""

    def __init__(
        self,
        alias: str,
        shared: SharedConnection | None = None,
        share_wait: float | None = None,
        *,
        activity: str = "saving outcomes",
    ) -> None:
        self.alias = alias
        # What the thread is doing, for the log.
        self.activity = activity
        self._errors = RepeatLog()
        self._outages = RepeatLog()
        # Whether the current outage has kept a connection from being opened.
        self._could_not_connect = False
        # Whether the end of the current outage is to be logged.
        self._logs_recovery = False
        self._share_wait = share_wait
        self._shared = shared or SharedConnection(alias)
        self._query_timeout = QueryTimeout()
        self._pause = 0.0
        self._down_since: float | None = None

    def run(self, work: Callable[[], Result]) -> Result:
        """Return `work()`, retried if it conflicts with another transaction.

        If the database is unusable, or conflicts for 10 seconds, drop the connection and raise
        Unreachable. Errors of the statement itself pass through.
        """
        with self._shared.borrow(self._share_wait):
            return self._run(work)

    def _run(self, work: Callable[[], Result]) -> Result:
        try:
            result = retry_on_conflict(self.alias, lambda: self._once(work), tries=20, seconds=10)
        except Error as error:
            # An open transaction belongs to a test, and must not be dropped.
            if isinstance(error, STATEMENT_ERRORS) or connections[self.alias].in_atomic_block:
                raise
            self._drop(error)
            raise Unreachable(str(error)) from error
        if connections[self.alias].connection is not None:
            # Otherwise the work sent no query, and the database may still be down.
            self._up()
        return result

    def accepts_writes(self, work: Callable[[], Result]) -> bool:
        """Return whether the database accepts a write; log nothing if it does not."""
        with self._shared.borrow(self._share_wait):
            try:
                self._once(work)
            except Error:
                discard(self.alias)
                return False
        return True

    def log_refusal(self, error: Exception) -> None:
        """Log one of the STATEMENT_ERRORS, or count it if it is a repeat."""
        reason = refusals.reason(error)
        message = f"{self.activity.capitalize()} failed: %s. Retrying."
        self._errors.log(message + reason, logging.ERROR, message, reason)

    @property
    def retry_delay(self) -> float:
        """Seconds to wait before the next try: 0, or longer with each failure, up to 5."""
        return self._pause * (0.5 + random.random() / 2)

    def close(self) -> None:
        """Close this thread's connection, unless it is in a transaction of the caller's."""
        self._errors.flush()
        if self._down_since is not None:
            self._outages.flush()
        connection = connections[self.alias]
        if not connection.in_atomic_block:
            connection.close()

    def _once(self, work: Callable[[], Result]) -> Result:
        connection = connections[self.alias]
        if connection.queries_logged:
            # With DEBUG on, Django keeps every statement until a request ends.
            connection.queries_log.clear()
        # Some errors of a driver come through Django's own code unwrapped.
        with (
            write_lock(self.alias),
            self._query_timeout.on(connection),
            connection.wrap_database_errors,
        ):
            return work()

    def _drop(self, error: Error) -> None:
        global _last_break
        _last_break = monotonic()
        self._pause = min(LONGEST_PAUSE, max(FIRST_PAUSE, self._pause * 2))
        if self._down_since is None:
            self._down_since = monotonic()
            self._logs_recovery = False
        self._could_not_connect |= connections[self.alias].connection is None
        self._log_outage(error)
        discard(self.alias)

    def _log_outage(self, error: Error) -> None:
        is_full = sql.dialect(connections[self.alias]).is_full(error)
        message = "The worker cannot use the database %r while %s: %s. "
        message += "Check its free disk space. Retrying." if is_full else "Retrying."
        args = self.alias, self.activity, one_line(error)
        if not self._outages.log(one_line(error), logging.WARNING, message, *args):
            return
        # A full database still answers queries, which is no sign of recovery.
        self._logs_recovery = not is_full
        if sql.is_crowded(error):
            logger.warning(
                "A worker process uses up to 2 connections per concurrent job, plus %s. "
                "Allow that many in the database %r, or lower --concurrency or --processes.",
                sql.OWN + 1,
                self.alias,
            )

    def _up(self) -> None:
        if self._down_since is not None and self._logs_recovery:
            logger.warning(
                "The worker reconnected to the database %r after %.1f s.",
                self.alias,
                monotonic() - self._down_since,
            )
        if self._could_not_connect:
            # This outage is over. Other errors are remembered, as reads may work while writes fail.
            self._outages, self._could_not_connect = RepeatLog(), False
        self._pause = 0.0
        self._down_since = None


def one_line(error: Exception) -> str:
    """Return the text of a driver's error in one line, without a full stop."""
    # PostgreSQL quotes rows and the statement in these lines.
    text = re.split(r"\n(?:DETAIL|CONTEXT|LINE \d+):", str(error))[0]
    return " ".join(text.split()).rstrip(".?! ") or type(error).__name__
