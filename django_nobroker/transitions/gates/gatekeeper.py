"""Decides when a round is needed: for events and timers, stale tickets or idle keys."""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Any

from django.db import Error, InterfaceError, OperationalError, connections

from ... import sql
from ...clock import Now, monotonic
from ...fields import UTCDateTimeField
from ...models import Job, Ticket
from ...output.repeats import RepeatLog
from ...sql.refusals import reason
from ...values.arguments import EARLIEST
from ...values.queue_filter import QueueFilter
from ..conflicts import retry_on_conflict
from . import idle_keys
from .admission import ROUND_SIZE, run_round
from .changes import Entry
from .sweeps import Sweeper

logger = logging.getLogger("django_nobroker")

# Seconds without rounds after one has failed: doubled each time, and at least FAILURE_REST times as
# long as it took, because the same thread claims jobs.
FIRST_REST, DOUBLINGS = 0.1, 6
FAILURE_REST, LONGEST_REST = 5, 30.0
# Seconds until the next try while another process runs a round.
LOCKED_INTERVAL = 0.01
# An old snapshot, such as that of a backup, keeps the index entries of past events. So a worker
# searches from a little before the last one it has found, and only now and then from the beginning.
LOOK_BACK = timedelta(seconds=0.5)
SEARCH_ALL_INTERVAL = 0.5
# Seconds between two searches for idle keys, and at least this many times the last one's duration.
IDLENESS_INTERVAL, IDLENESS_REST = 0.5, 20
# The tickets that keep other jobs waiting if they are stale.
BLOCKING = (Ticket.State.HOLDING, Ticket.State.PENDING, Ticket.State.DEAD)

_TIME: Any = UTCDateTimeField()


class Gatekeeper:
    """Runs the rounds of one worker, or of a process that leases by hand. Threads can share one."""

    def __init__(self, alias: str, *, polls: bool = False, ignore_rates: bool = False) -> None:
        """`polls`: `step` is called again by `due_at`, so it may leave a search to a later call."""
        self.alias = alias
        self._polls = polls
        self._ignore_rates = ignore_rates
        # Whether this process has reported an event since its last round.
        self._has_events = False
        # The jobs that the last round has left ready for a claim.
        self.admitted: list[Entry] = []
        # From which `check_at` on to search, and when to search from the beginning again.
        self._since, self._search_all_at = EARLIEST, 0.0
        # The database's time, and when it was read.
        self._clock = EARLIEST, monotonic()
        self._ended: deque[int] = deque(maxlen=ROUND_SIZE)
        # When to call `step` again at the latest, by the monotonic clock.
        self.due_at = 0.0
        self._failures, self._retry_at = 0, 0.0
        self._errors = RepeatLog()
        self._sweeper = Sweeper(alias, ROUND_SIZE)
        self._stale: set[int] = set()
        self._starts: dict[tuple[int, int], float] = {}
        # The workers that have polled since the last search for idle keys, by what they serve,
        # and those of them that have found no job.
        self._workers: dict[QueueFilter, idle_keys.WillClaim] = {}
        self._free_workers: set[QueueFilter] = set()
        self._idleness = self._last_idleness = idle_keys.Idleness()
        self._idleness_at = self._settled_at = -math.inf
        self._warned_of: set[str] = set()

    def note_worker(self, served: QueueFilter, will_claim: idle_keys.WillClaim) -> None:
        """Remember that this process has a worker for these queues."""
        self._workers[served] = will_claim

    def note_free(self, served: QueueFilter) -> None:
        """Remember that a worker for these queues has found fewer jobs than it could run."""
        self._free_workers.add(served)

    def note_started(self, job: Job, seconds: float = 0.0) -> None:
        """Remember that a job has started within `seconds` of its lease, for its rates."""
        self._starts[job.id, job.lease_fence] = seconds

    def note_settled(self, jobs: Iterable[Job]) -> None:
        """Remember jobs that have ended. One without gates may have become a parent meanwhile."""
        self._settled_at = monotonic()
        for job in jobs:
            if job.gated:
                self._has_events = self._polls
            else:
                self._ended.append(job.id)

    def catch_up(self, seconds: float) -> None:
        """Run rounds until none is needed, another process runs one, or the time is up."""
        until = monotonic() + seconds
        while retry_on_conflict(self.alias, self.step) and self.due_at <= monotonic() < until:
            pass

    def step(self, peers: int = 1) -> bool:
        """Run a round if one is needed; return whether one was. `peers` share the sweeping.

        After a failure it does nothing for a while. Errors of the database are also raised,
        because the connection may be broken.
        """
        if (began := monotonic()) < self._retry_at:
            return False
        try:
            was_needed = self._step(peers)
        except Exception as error:
            self._rest(error, monotonic() - began)
            if isinstance(error, Error):
                raise
            return False
        self._failures = 0
        return was_needed

    def _rest(self, error: Exception, seconds: float) -> None:
        dialect = sql.dialect(connections[self.alias])
        if isinstance(error, Error) and dialect.has_single_writer and dialect.is_conflict(error):
            # No claim would succeed either.
            return
        self._failures += 1
        rest = FIRST_REST * 2 ** min(self._failures - 1, DOUBLINGS)
        # A single broken connection or deadlock is no fault of the round.
        if self._failures > 1 or not isinstance(error, InterfaceError | OperationalError):
            rest = max(rest, min(FAILURE_REST * seconds, LONGEST_REST))
            message, why = "Blocked jobs could not be admitted: %s. Retrying.", reason(error)
            if isinstance(error, Error):
                self._errors.log(why, logging.ERROR, message, why)
            else:
                logger.error(message, why, exc_info=error)
        self.due_at = self._retry_at = monotonic() + rest

    def _step(self, peers: int) -> bool:
        ids = self._stale | self._ended_parents()
        if not self._stale:
            ids |= self._sweeper.step(peers)
        if monotonic() >= self._idleness_at:
            self._find_idleness()
        starts, idleness = self._starts.copy(), self._idleness
        is_needed = ids or starts or idleness or self._has_events
        if is_needed and self._polls and monotonic() >= self._search_all_at:
            # For the tickets that were committed late, even if every step has other work.
            self._is_due()
        elif not (is_needed or self._is_due()):
            return False
        self._stale, self._has_events = ids, False
        self.admitted = []
        has_run = run_round(
            self.alias, ids, starts, idleness, self._since, self.admitted, self._ignore_rates
        )
        if has_run and idleness:
            self._idleness, self._last_idleness = idle_keys.Idleness(), idleness
        for key in starts if has_run else ():
            self._starts.pop(key, None)
        self._stale = set() if has_run else ids
        self.due_at = monotonic() + (0 if has_run else LOCKED_INTERVAL)
        return True

    def _is_due(self) -> bool:
        """Return whether a ticket needs a round, and set `due_at` if none does."""
        if self._polls and monotonic() < self._search_all_at:
            seconds = self._seconds_to_next_check(self._since)
            self.due_at = min(monotonic() + seconds, self._search_all_at)
        else:
            self._search_all_at = monotonic() + SEARCH_ALL_INTERVAL
            seconds = self._seconds_to_next_check()
            self.due_at = monotonic() + seconds
        return seconds <= 0

    def has_work(self, states: Iterable[str | None] = BLOCKING) -> bool:
        """Return whether a round is needed now, after sweeping all tickets in these states."""
        if self._failures > 1:
            # Rounds keep failing.
            return False
        if self._stale or self._seconds_to_next_check() <= 0:
            return True
        self._stale = self._sweeper.first_stale(states)
        return bool(self._stale) or self._find_idleness()

    def _find_idleness(self) -> bool:
        """Search for keys whose holders go unclaimed; return whether there is news."""
        began, workers, free = monotonic(), self._workers.copy(), self._free_workers.copy()
        self._workers.clear()
        self._free_workers.clear()
        has_settled = began - self._settled_at < idle_keys.UNCLAIMED_FOR
        search = idle_keys.IdleKeySearch(self.alias, workers, free, has_settled)
        self._idleness = search.run(ROUND_SIZE)
        rest = IDLENESS_REST * (monotonic() - began)
        self._idleness_at = monotonic() + max(IDLENESS_INTERVAL, rest)
        for queue in sorted(search.unserved - self._warned_of):
            self._warned_of.add(queue)
            idle_keys.warn_of_unserved(queue)
        # If the last round has changed nothing, no waiter can use the keys.
        return bool(self._idleness) and self._idleness != self._last_idleness

    def _seconds_to_next_check(self, since: datetime = EARLIEST) -> float:
        connection = connections[self.alias]
        rows = _next_check(self.alias).rows(since=_TIME.get_db_prep_value(since, connection))
        first = None
        if rows:
            first, now = (_TIME.from_db_value(value, None, connection) for value in rows[0])
            self._clock = now, monotonic()
        else:
            now = self._clock[0] + timedelta(seconds=monotonic() - self._clock[1])
        if self._polls:
            self._since = max(min(first or now, now), EARLIEST + LOOK_BACK) - LOOK_BACK
        return float((first - now).total_seconds()) if first else math.inf

    def _ended_parents(self) -> set[int]:
        if not self._ended:
            return set()
        ended, self._ended = self._ended, deque(maxlen=ROUND_SIZE)
        tickets = Ticket.objects.using(self.alias).filter(job__in=list(ended))
        return set(tickets.values_list("job", flat=True))


@lru_cache
def _next_check(alias: str) -> sql.Precompiled:
    checks = Ticket.objects.using(alias).filter(check_at__gte=sql.GivenParameter("since", _TIME))
    return sql.Precompiled.of(checks.order_by("check_at").values_list("check_at", Now())[:1])
