"""Stores the sessions that belong to no thread, and decides whether one can be used again.

An idle session serves a job only if it has the login that the job would use, and is alive.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from ... import sql
from ...db.clock import monotonic

# Seconds without use after which a session is pinged before its next use, and after which it is
# closed.
PING_AFTER = 1.0
CLOSE_AFTER = 60.0

_last_break = -math.inf


def note_break() -> None:
    """Count all unused sessions as dead, because one of the worker's own has broken."""
    global _last_break
    _last_break = monotonic()


def is_alive(driver: Any, unused_since: float, ping: Callable[[], bool]) -> bool:
    """Return whether an unused session works. It calls `ping` only if it can't tell otherwise."""
    # After a failover, a ping would be slow to fail.
    if _last_break >= unused_since or sql.has_pending_input(driver):
        return False
    return monotonic() - unused_since < PING_AFTER or ping()


class IdleSession(NamedTuple):
    """A session that no job has changed, and the parameters that it was opened with."""

    session: sql.Session
    params: Mapping[str, Any]
    since: float

    def has_login(self, params: Mapping[str, Any]) -> bool:
        """Return whether these would open the same session. A password may be a one-time token."""
        return {**params, "password": None} == {**self.params, "password": None}

    def close(self) -> None:
        with suppress(Exception):
            self.session.driver.close()


class IdleSessions:
    """Idle sessions of one database, the oldest first. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sessions: list[IdleSession] = []
        _owners[self] = None

    def __len__(self) -> int:
        return len(self._sessions)

    def add(self, idle: IdleSession) -> None:
        with self._lock:
            self._sessions.append(idle)

    def take(
        self, params: Mapping[str, Any], ping: Callable[[sql.Session], bool]
    ) -> sql.Session | None:
        """Return the newest live session with this login, which then belongs to the caller.

        If there is none, close the oldest of the others, to make room for the caller's login.
        """
        while (idle := self._pop(params)) is not None:
            if not idle.has_login(params):
                idle.close()
                break
            if is_alive(idle.session.driver, idle.since, partial(ping, idle.session)):
                return idle.session
            idle.close()
        return None

    def remove(self, idle_for: float = 0.0) -> list[IdleSession]:
        """Return the sessions that have been idle for these seconds. The caller must close them."""
        with self._lock:
            before = monotonic() - idle_for
            expired = [idle for idle in self._sessions if idle.since <= before]
            self._sessions = [idle for idle in self._sessions if idle.since > before]
        return expired

    def close(self) -> None:
        """Close all of them."""
        for idle in self.remove():
            idle.close()

    def _pop(self, params: Mapping[str, Any]) -> IdleSession | None:
        """Remove and return the newest session with this login, or else the oldest."""
        with self._lock:
            for index in reversed(range(len(self._sessions))):
                if index == 0 or self._sessions[index].has_login(params):
                    return self._sessions.pop(index)
        return None


# Unlike a WeakSet, this can be listed while it changes.
_owners: WeakKeyDictionary[IdleSessions, None] = WeakKeyDictionary()


def all_idle() -> list[sql.Session]:
    """Return the idle sessions of the whole process."""
    owners = [reference() for reference in _owners.keyrefs()]
    return [idle.session for owner in owners if owner for idle in owner._sessions.copy()]
