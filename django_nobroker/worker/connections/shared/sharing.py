"""The sessions that the jobs of a worker share under `--shared-connections`.

A thread needs one of N *places* to be connected. It gets that place's session from the idle ones,
or else opens a new one. `jobs.borrowing` is the thread's side of this.

A thread must not wait for holders that are waiting for it. So one that holds another session, or
the lock of a log handler, may exceed N: see `place_limit`.

Threads that wait don't poll, because there may be thousands. A place is handed to the first in
line, and the watcher calls `SessionPools.check` for whatever depends on time.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from functools import partial
from itertools import takewhile
from typing import Any, Protocol

from django.db import connections

from ....db.clock import monotonic
from ....output.logs import about
from ....threaded_calls import call_on_threads
from ..idle import CLOSE_AFTER, IdleSession, IdleSessions
from ..shortage import shortage_of
from .newcomers import Newcomers

logger = logging.getLogger("django_nobroker")

# The log names a job that has held a place for this many seconds, if another has waited as long.
EXPLAIN_AFTER = 1.0
# Seconds for which the line must stand still before threads with a higher limit may exceed N.
EXCEED_AFTER = 0.5


def place_limit(size: int, *, other_sessions: int = 0, is_for_log: bool = False) -> int:
    """Return the limit for a thread: it must wait if this many places are taken.

    The limit is `size` for a thread without a session, and at least twice that in a log handler. A
    thread that holds sessions of other databases gets the limit of a log handler, minus one for
    each database that it has no session for. So the thread that holds the most always finds a
    place, which prevents a deadlock.

    With a size of 10 and three databases, the limit is 10 without a session, 18 with one, 19 with
    two, and 20 in a log handler.
    """
    databases = max(2, len(connections.settings))
    highest = size + max(size, databases)
    if is_for_log:
        return highest
    if other_sessions:
        return highest - max(1, databases - other_sessions)
    return size


class Applicant(Protocol):
    """A connection that has a place or asks for one. Any thread may use these members."""

    # Written by `SessionPool`, under its lock.
    has_place: bool
    asked_at: float
    # It gets a place if fewer than this many are taken.
    limit: int
    # Whether it saves the result of a remembered call, which a forced stop would lose.
    is_saving: bool
    wakeup: threading.Event

    @property
    def job(self) -> Any:
        """The job that has last asked for a place, if it is known."""

    def is_urgent(self) -> bool:
        """Return whether others may be waiting for the job, or it must end soon."""

    def max_wait(self) -> float:
        """Return the seconds without progress in the line after which it gets an extra place."""

    def reason_to_keep(self) -> str | None:
        """Return why the job keeps its session while it waits for other things."""


class SessionPool:
    """The places and the idle sessions of one database. Thread-safe."""

    def __init__(self, alias: str, size: int) -> None:
        self.alias = alias
        self.size = size
        self.is_closed = False
        self.idle = IdleSessions()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        # Who has a place, and since when. The oldest comes first.
        self._holders: dict[Applicant, float] = {}
        # The urgent ones come first, and then those that are saving.
        self._line: deque[Applicant] = deque()
        # When the line formed or last moved.
        self._moved_at = 0.0
        # Whether each applicant's own limit applies, rather than N.
        self._has_extra_places = False
        self._explained: set[tuple[str, str]] = set()

    @property
    def is_inherited(self) -> bool:
        """Whether a job has forked this process, which must not use the parent's sessions."""
        return os.getpid() != self._pid

    @property
    def is_exceeded(self) -> bool:
        """Whether more than N places are taken."""
        return len(self._holders) > self.size

    def request(self, applicant: Applicant) -> bool:
        """Grant a place and return True, or put the applicant in line."""
        with self._lock:
            if self._has_place_for(applicant):
                self._grant(applicant)
                return True
            if not self._line:
                self._moved_at = monotonic()
            if applicant.is_urgent():
                self._line.appendleft(applicant)
            elif applicant.is_saving:
                ahead = takewhile(lambda other: other.is_saving or other.is_urgent(), self._line)
                self._line.insert(len(list(ahead)), applicant)
            else:
                self._line.append(applicant)
            return False

    def leave(self, applicant: Applicant, idle: IdleSession | None = None) -> None:
        """Give up a place or the wait for one, and leave a session for the next holder."""
        with self._lock:
            if self._holders.pop(applicant, None) is not None:
                if idle is not None and not self.is_closed:
                    self.idle.add(idle)
                    idle = None
                if (successor := self._next_in_line()) is not None:
                    self._admit(successor)
            elif not applicant.has_place and applicant in self._line:
                self._line.remove(applicant)
            applicant.has_place = False
        if idle is not None:
            idle.close()

    def add_extra_places_if_stuck(self) -> None:
        """Let applicants exceed N from now on, if the line hasn't moved for EXCEED_AFTER seconds.

        Extra places aren't allowed from the start, because a pooler may have no sessions to spare.
        Waiters call this, since the watcher may itself be waiting for a log handler.
        """
        with self._lock:
            if self._line and monotonic() - self._moved_at >= EXCEED_AFTER:
                self._has_extra_places = True
                while (applicant := self._next_in_line()) is not None:
                    self._admit(applicant)

    def check(self) -> None:
        """Close unneeded sessions. If the line stands still, log why, and later add a place."""
        self._close_idle(0.0 if shortage_of(self.alias).is_active else CLOSE_AFTER, wait=0.0)
        now = monotonic()
        with self._lock:
            if not self._line:
                return
            first, holders = self._line[0], self._holders.copy()
            oldest = next(iter(holders))
            is_stalled = now - self._moved_at >= first.max_wait()
            if is_stalled:
                # The holders may be waiting for a job in line. The oldest keeps its session, but
                # no longer counts, so the limit is exceeded until it has finished.
                del self._holders[oldest]
                self._admit(first)
        if is_stalled:
            self._explain(oldest, "One more is opened until it ends, so that other jobs can go on.")
        elif now - first.asked_at >= EXPLAIN_AFTER:
            for holder, since in holders.items():
                if now - since >= EXPLAIN_AFTER and holder.reason_to_keep():
                    self._explain(holder, "Other jobs are waiting for one.")

    def close(self) -> None:
        """Close the idle sessions and end all waits, because the worker has stopped."""
        with self._lock:
            self.is_closed = True
            for applicant in self._line:
                applicant.wakeup.set()
        self._close_idle(0.0, wait=1.0)

    def _grant(self, applicant: Applicant) -> None:
        self._holders[applicant] = monotonic()
        applicant.has_place = True

    def _next_in_line(self) -> Applicant | None:
        """Return the first applicant whose limit has a free place."""
        for applicant in self._line:
            if self._has_place_for(applicant):
                return applicant
            if not applicant.is_urgent():
                # None of the rest has a higher limit.
                break
        return None

    def _has_place_for(self, applicant: Applicant) -> bool:
        return len(self._holders) < (applicant.limit if self._has_extra_places else self.size)

    def _admit(self, applicant: Applicant) -> None:
        self._line.remove(applicant)
        self._moved_at = monotonic()
        self._grant(applicant)
        applicant.wakeup.set()

    def _close_idle(self, seconds: float, *, wait: float) -> None:
        # On other threads, because closing can hang.
        call_on_threads([idle.close for idle in self.idle.remove(seconds)], wait)

    def _explain(self, holder: Applicant, effect: str) -> None:
        """Log why a job keeps its connection, once for each task and effect."""
        job = holder.job
        if job is None or (job.handler_name, effect) in self._explained:
            return
        self._explained.add((job.handler_name, effect))
        log = partial(
            logger.warning,
            "%s: %s keeps one of the %s shared connections to the database %r, because %s. %s "
            "Raise --shared-connections, or give this task its own queue and worker.",
            job,
            job.handler_name,
            self.size,
            self.alias,
            holder.reason_to_keep() or "a login, a query or a sync_to_async() call takes long",
            effect,
            extra=about(job),
        )
        # On another thread: a job may be waiting in a log handler, and hold its lock.
        call_on_threads([log], timeout=0)


class SessionPools:
    """The `SessionPool` of each database, for one run of a worker."""

    def __init__(self, size: int) -> None:
        self.newcomers = Newcomers(size)
        self._size = size
        self._by_alias: dict[str, SessionPool] = {}

    def pool_of(self, alias: str) -> SessionPool:
        """Return the pool of a database."""
        if (pool := self._by_alias.get(alias)) is not None:
            return pool
        # Another thread may be creating one too.
        return self._by_alias.setdefault(alias, SessionPool(alias, self._size))

    def check(self) -> None:
        """See `SessionPool.check`. The watcher calls this several times a second."""
        for pool in list(self._by_alias.values()):
            pool.check()

    def close(self) -> None:
        """See `SessionPool.close`."""
        for pool in list(self._by_alias.values()):
            pool.close()
