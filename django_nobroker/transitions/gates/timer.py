"""Asks the database when the next ticket needs a round."""

from __future__ import annotations

import math
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any

from django.db import connections

from ... import sql
from ...clock import Now, monotonic
from ...fields import UTCDateTimeField
from ...models import Ticket
from ...values.arguments import EARLIEST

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

    def check(self) -> bool:
        """Return whether a ticket needs a round, and set `due_at` if none does."""
        if self._polls and monotonic() < self._search_all_at:
            seconds = self.seconds_to_next(self.since)
            self.due_at = min(monotonic() + seconds, self._search_all_at)
        else:
            self._search_all_at = monotonic() + SEARCH_ALL_INTERVAL
            seconds = self.seconds_to_next()
            self.due_at = monotonic() + seconds
        return seconds <= 0

    def look_back(self) -> None:
        """Find the tickets that were committed late, even if every step has other work."""
        if self._polls and monotonic() >= self._search_all_at:
            self.check()

    def seconds_to_next(self, since: datetime = EARLIEST) -> float:
        """Return the seconds until the first `check_at` from `since` on."""
        connection = connections[self._alias]
        rows = _next_check(self._alias).rows(since=_TIME.get_db_prep_value(since, connection))
        first = None
        if rows:
            first, now = (_TIME.from_db_value(value, None, connection) for value in rows[0])
            self._clock = now, monotonic()
        else:
            now = self._clock[0] + timedelta(seconds=monotonic() - self._clock[1])
        if self._polls:
            self.since = max(min(first or now, now), EARLIEST + LOOK_BACK) - LOOK_BACK
        return float((first - now).total_seconds()) if first else math.inf


@lru_cache
def _next_check(alias: str) -> sql.Precompiled:
    checks = Ticket.objects.using(alias).filter(check_at__gte=sql.GivenParameter("since", _TIME))
    return sql.Precompiled.of(checks.order_by("check_at").values_list("check_at", Now())[:1])
