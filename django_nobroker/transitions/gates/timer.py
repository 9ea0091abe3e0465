"""Asks the database when the next ticket needs a round, and whether any job waits at a gate."""

from __future__ import annotations

import math
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any

from django.db import connections
from django.db.models import Subquery

from ... import sql
from ...clock import Now, monotonic
from ...fields import UTCDateTimeField
from ...models import GateLock, Ticket
from ...values.arguments import EARLIEST
from .idle_keys import markers

# An old snapshot, such as that of a backup, keeps the index entries of past events. So a worker
# searches from a little before the last one it has found, and only now and then from the beginning.
LOOK_BACK = timedelta(seconds=0.5)
SEARCH_ALL_INTERVAL = 0.5
# Seconds after which a worker checks on a round that it has left to another process.
STANDBY = 0.025

_TIME: Any = UTCDateTimeField()


class RoundTimer:
    """When the next round is due, as far as one process knows."""

    def __init__(self, alias: str, *, polls: bool) -> None:
        self._alias = alias
        self._polls = polls
        # When to check again at the latest, by the monotonic clock.
        self.due_at = 0.0
        # From which `check_at` on to search, and when to search from the beginning again.
        self.since, self._search_all_at = EARLIEST, 0.0
        # The database's time, and when it was read.
        self._clock = EARLIEST, monotonic()
        # The next `check_at` after this worker's last round. Others may not know of it.
        self._next_after_round: datetime | None = None
        self._is_requested = False
        # Whether a job waits at a gate or is waited for, or something is set aside.
        self.has_waiters = True
        # Whether to look for waiters again after the next round.
        self._must_recheck = False

    def request(self) -> None:
        """Have the next check ask the database. From any thread."""
        self._is_requested = True

    def check(self, peers: int, *, must_ask: bool) -> bool:
        """Return whether a ticket needs a round, and set `due_at`."""
        if not self._polls:
            seconds = self.seconds_to_next()
            self.due_at = monotonic() + seconds
            return seconds <= 0
        self.due_at = min(self.due_at, self._search_all_at)
        if not (must_ask or self._is_requested or monotonic() >= self.due_at):
            return False
        had_waiters = self.has_waiters
        first = self._ask()
        if self._seconds_to(first) > 0:
            if peers > 1 and first != self._next_after_round:
                self.due_at += STANDBY
            return False
        if self.has_waiters and not had_waiters:
            # They may only be new jobs that the round will admit, and so no reason to sweep.
            self.has_waiters, self._must_recheck = False, True
        return True

    def check_after_round(self) -> None:
        """Find the tickets that have come due meanwhile: others leave them to this process."""
        if self._must_recheck:
            self._search_all_at = 0.0
        self._next_after_round = self._ask()

    def seconds_to_next(self) -> float:
        """Return the seconds until any ticket needs a round."""
        return self._seconds_to(self._search(EARLIEST))

    def _ask(self) -> datetime | None:
        self._is_requested = False
        if monotonic() < self._search_all_at:
            first, latest = self._search(self.since), self._search_all_at
        else:
            self._search_all_at = monotonic() + SEARCH_ALL_INTERVAL
            first, latest = self._search_all(), math.inf
        self.due_at = min(monotonic() + self._seconds_to(first), latest)
        return first

    def _search(self, since: datetime) -> datetime | None:
        value = _TIME.get_db_prep_value(since, connections[self._alias])
        return self._read(_next_check(self._alias).rows(since=value))

    def _search_all(self) -> datetime | None:
        """Search from the beginning, and look for waiters with the same query."""
        if not (rows := _next_check_and_waiters(self._alias).rows()):
            # The first round creates the row that this query selects from.
            return self._search(EARLIEST)
        self.has_waiters, self._must_recheck = any(rows[0][2:]), False
        return self._read(rows)

    def _read(self, rows: Any) -> datetime | None:
        first, connection = None, connections[self._alias]
        if rows:
            first, now = (_TIME.from_db_value(value, None, connection) for value in rows[0][:2])
            self._clock = now, monotonic()
        else:
            now = self._clock[0] + timedelta(seconds=monotonic() - self._clock[1])
        if self._polls:
            self.since = max(min(first or now, now), EARLIEST + LOOK_BACK) - LOOK_BACK
        return first

    def _seconds_to(self, first: datetime | None) -> float:
        return (first - self._clock[0]).total_seconds() if first else math.inf


@lru_cache
def _next_check(alias: str) -> sql.Precompiled:
    checks = Ticket.objects.using(alias).filter(check_at__gte=sql.GivenParameter("since", _TIME))
    first = checks.order_by("check_at").values_list("check_at", Now())[:1]
    return sql.Precompiled.of(first, prepare=True)


@lru_cache
def _next_check_and_waiters(alias: str) -> sql.Precompiled:
    tickets = Ticket.objects.using(alias)
    checks = tickets.filter(check_at__gte=EARLIEST).order_by("check_at").values("check_at")
    # A range with an order leaves PostgreSQL one index. It matches only one state, but without the
    # "z", MariaDB would sort the rows.
    waiters = [
        tickets.filter(state__range=(state, f"{state}z")).order_by("state", "pk")
        for state in (Ticket.State.WAITING.value, Ticket.State.PENDING.value)
    ]
    found = [Subquery(one.values("pk")[:1]) for one in (*waiters, markers().order_by("gate"))]
    row = GateLock.objects.using(alias).values_list(Subquery(checks[:1]), Now(), *found)
    return sql.Precompiled.of(row, prepare=True)
