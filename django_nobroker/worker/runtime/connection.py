"""The worker's own database connections: kept open, and replaced when they break.

After a failover an old connection may be neither answered nor reset, and its driver waits for many
minutes. So the watcher times each call. An overdue one is cancelled and its connection cut; it
fails, and is repeated on a new connection.
"""

from __future__ import annotations

import logging
import math
import random
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, TypeVar

from django.db import (
    DataError,
    Error,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connections,
)
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import NotSupportedError

from ... import sql
from ...clock import monotonic
from ...output.repeats import RepeatLog
from ...sql import refusals
from ...transitions.conflicts import retry_on_conflict
from .watchdog import note_step, waiting

logger = logging.getLogger("django_nobroker")
Result = TypeVar("Result")

FIRST_PAUSE = 0.1
LONGEST_PAUSE = 5.0
# Seconds that a thread waits for a shared connection before it uses one of its own.
SHARE_WAIT = 0.5
# Errors of the statement, which another connection would not fix.
STATEMENT_ERRORS = (IntegrityError, DataError, NotSupportedError)
# On SQLite only one connection can write. The threads of a worker wait for this lock, which is
# quicker than SQLite's own waiting by sleeps.
_write_lock = threading.Lock()
# The id of the thread that holds the lock. Both that thread and one that finds it hanging may
# release the lock, and only one of them can remove the id from a set.
_writers: set[int] = set()
_last_break = -math.inf
_thread = threading.local()

# The query timeout in seconds. It doubles after each timeout, up to a maximum, so that a slow
# server can still answer. It is reset after a period without timeouts.
FIRST_TIMEOUT = 8.0
LONGEST_TIMEOUT = 60.0
FORGET_AFTER = 600.0
# Between two checks at most this many seconds count. If the process stood still for longer, the
# answer may have arrived meanwhile.
LONGEST_CHECK = 0.5


def take_own(alias: str) -> None:
    """Give the calling thread a dedicated, unpooled connection."""
    _thread.is_own = True
    connections[alias] = sql.own_connection(alias)


def last_break() -> float:
    """Return when a connection of the worker's own broke last, by the monotonic clock."""
    return _last_break


def write_lock(alias: str) -> AbstractContextManager[object]:
    """Return a write lock, or a no-op lock if the database allows concurrent writers."""
    return _write_alone() if sql.dialect(connections[alias]).has_single_writer else nullcontext()


@contextmanager
def _write_alone() -> Iterator[None]:
    thread = threading.get_ident()
    if thread in _writers:
        yield
        return
    # An atomic handler holds the lock for as long as it runs.
    with waiting():
        _write_lock.acquire()
    _writers.add(thread)
    try:
        yield
    finally:
        release_write_lock(thread)


def release_write_lock(thread: int) -> None:
    """Let others write, if this thread has the lock: it has ended its transaction, or it hangs."""
    with suppress(KeyError):
        _writers.remove(thread)
        _write_lock.release()


class Unreachable(Exception):
    """The database could not be used just now; the connection has been dropped."""


class SharedConnection:
    """One connection for threads of a worker that are rarely busy at once.

    With one slot that is all of them; with more, the claimer and the completer have their own. A
    thread that would have to wait for long opens a spare one, so that a statement that hangs cannot
    keep leases from being renewed.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connection: Any = None
        self._lock = threading.RLock()

    def start(self) -> None:
        """Begin sharing. Until then, and after `close`, `borrow` does nothing."""
        self._connection = sql.own_connection(self._alias)
        self._connection.inc_thread_sharing()

    @contextmanager
    def borrow(self, wait: float | None = None) -> Iterator[None]:
        """Make it the calling thread's connection in this block, if it is free in time."""
        if self._connection is None or not self._acquire(SHARE_WAIT if wait is None else wait):
            yield
            return
        own, shared = connections[self._alias], self._connection or connections[self._alias]
        try:
            if own is not shared and own.connection is not None and hasattr(_thread, "is_own"):
                discard(self._alias)
                own = connections[self._alias]
            connections[self._alias] = shared
            yield
        finally:
            if connections[self._alias] is not shared and self._connection is shared:
                # It broke, and was discarded.
                self.start()
            connections[self._alias] = own
            self._lock.release()

    def close_spare(self) -> None:
        """Close the calling thread's spare connection, if the shared one is free again."""
        with self.borrow(0.0):
            pass

    def _acquire(self, wait: float) -> bool:
        if self._lock.acquire(blocking=False):
            return True
        # A thread that has had to open its own would otherwise wait before each statement.
        has_own = connections[self._alias].connection is not None
        return not has_own and self._lock.acquire(timeout=wait)

    def close(self) -> None:
        """Stop sharing, and close the connection unless a thread hangs on it."""
        if self._connection is not None and self._lock.acquire(timeout=SHARE_WAIT):
            shared, self._connection = self._connection, None
            self._lock.release()
            with suppress(Error):
                shared.close()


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


def discard(alias: str) -> None:
    """Drop this thread's connection whatever state it is in; the next use opens a new one."""
    connection: Any = connections[alias]
    if connection.connection is not None:
        # Close the driver's connection first, or a pool would reuse the session.
        with suppress(Exception):
            connection.connection.close()
    try:
        connection.close()
    except Exception:
        # The connection is too broken to be closed.
        connection.connection = None
    del connections[alias]
    if hasattr(_thread, "is_own"):
        take_own(alias)


class QueryTimeout:
    """The seconds for which one of the worker's threads waits for a database response."""

    def __init__(self) -> None:
        self._seconds = FIRST_TIMEOUT
        self._cut_at = -math.inf

    @contextmanager
    def on(self, connection: BaseDatabaseWrapper) -> Iterator[None]:
        """Bound each wait on a connection within the block, and open it if need be.

        It is a Django connection or the session of the listener. Raises OperationalError for an
        answer that took too long.
        """
        note_step()
        if _watch.now - self._cut_at > FORGET_AFTER:
            self._seconds = FIRST_TIMEOUT
        wait = _Wait(connection, self, self._seconds)
        # The session of the listener has no execute_wrapper(), and needs none: in each block it
        # waits once.
        wrapped = getattr(connection, "execute_wrapper", nullcontext)
        try:
            if connection.connection is None:
                sql.open_connection(connection, wait.begin)
            else:
                wait.begin(connection.connection)
            wait.allow_cancel()
            with wrapped(wait.execute):
                yield
        except (OperationalError, InterfaceError) as error:
            if wait.is_cut:
                # The driver's own text says that the server closed the connection.
                raise OperationalError(f"no response for {wait.seconds:g} s") from error
            raise
        finally:
            # Keeps the connection open while it is being cut, so that its descriptor is not reused.
            with _watch.lock:
                _watch.waits.discard(wait)

    def note_cut(self) -> None:
        """Increase the timeout for the next call."""
        self._cut_at = _watch.now
        self._seconds = min(LONGEST_TIMEOUT, 2 * self._seconds)


class _Wait:
    """A call that waits for an answer on one connection."""

    def __init__(
        self, connection: BaseDatabaseWrapper, timeout: QueryTimeout, seconds: float
    ) -> None:
        self.connection = connection
        self.timeout = timeout
        self.seconds = seconds
        self.is_cut = False
        self._cancel: list[Callable[[], None]] = []

    def begin(self, session: Any) -> None:
        """Watch a driver's session, unless it has no network connection that could be cut."""
        # Asked here, as some drivers give the descriptor only to the thread that uses the session.
        descriptor = sql.descriptor(session)
        if descriptor is not None:
            self.session, self.descriptor = session, descriptor
            self.restart()
            _watch.waits.add(self)

    def allow_cancel(self) -> None:
        """Have `cut` cancel the statement too. This may send a query, so `begin` comes first."""
        if self in _watch.waits and hasattr(self.connection, "alias"):
            self._cancel = [sql.session_of(self.connection).cancel]

    def cut(self) -> None:
        # A server that waits for a lock doesn't notice a hang-up, and would keep the session.
        sql.call_all(self._cancel)
        with _watch.lock:
            # If the session was closed meanwhile, another connection may have its descriptor.
            if self in _watch.waits and self.connection.connection is self.session:
                sql.cut(self.descriptor)

    def restart(self) -> None:
        """Restart the timeout for the next response."""
        self.until = _watch.now + self.seconds

    def execute(self, execute: Callable[..., Any], *given: Any) -> Any:
        """Execute wrapper that times each statement and the commit after it separately."""
        note_step()
        self.restart()
        result = execute(*given)
        self.restart()
        return result


class _Watch:
    """All calls that wait in this process, and a clock that stops while the process does."""

    def __init__(self) -> None:
        self.waits: set[_Wait] = set()
        self.lock = threading.Lock()
        self.now = 0.0
        self.looked_at = monotonic()


_watch = _Watch()


def cut_overdue() -> float:
    """Cut each connection whose answer is overdue. To be called several times a second.

    Return the time by a clock that stands still while the process does.
    """
    with _watch.lock:
        now = monotonic()
        _watch.now += min(LONGEST_CHECK, now - _watch.looked_at)
        _watch.looked_at = now
        for wait in _watch.waits.copy():
            if wait.until < _watch.now and not wait.is_cut:
                wait.is_cut = True
                wait.timeout.note_cut()
                threading.Thread(target=wait.cut, name="nobroker-cut", daemon=True).start()
        return _watch.now
