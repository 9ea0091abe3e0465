"""Decides when a round is needed, and runs it.

| Cause of a round             | Who runs it                       | If that process is dead      |
|------------------------------|-----------------------------------|------------------------------|
| An enqueue, or a job settled | The first worker for the          | The second, after STANDBY;   |
| by hand, atomically or over  | notification, or without one, the | otherwise any worker's poll  |
| HTTP                         | next worker to poll               |                              |
| A job that a worker settles  | That worker, unless it's stopping | Any worker's poll            |
| An operator's change         | Any worker: all are notified      | The others                   |
| A timer                      | The worker of the last round      | The others, after STANDBY    |
| A ticket that comes due      | The process that runs that round  | Whoever has missed the lock, |
| during a round               |                                   | after STANDBY                |
| A stale ticket, an idle key  | The process that finds it         | Another one finds it again   |
| A long job's start at a rate | Its worker                        | Its lease counts as start    |

A process that leases by hand runs all due rounds before each lease.
"""

from __future__ import annotations

from collections.abc import Iterable

from django.db import Error, connections

from ...clock import monotonic
from ...models import Job, Ticket
from ..conflicts import retry_on_conflict
from ..notifications import announce
from .admission import ROUND_SIZE, run_round
from .changes import Entry
from .failures import Failures
from .idle_keys import IdleKeys
from .sweeps import Sweeper
from .timer import STANDBY, RoundTimer

# Seconds until the next try while another process runs a round, if only this one knows of the work.
LOCKED_INTERVAL = 0.01
# The tickets that keep other jobs waiting if they are stale.
BLOCKING = (Ticket.State.HOLDING, Ticket.State.PENDING, Ticket.State.DEAD)


class Gatekeeper:
    """Runs the rounds of one worker, or of a process that leases by hand. Threads can share one."""

    def __init__(self, alias: str, *, polls: bool = False, ignore_rates: bool = False) -> None:
        """`polls`: for a worker, which calls `announce_unclaimed`, and `step` by `due_at`."""
        self.alias = alias
        self._polls = polls
        self._ignore_rates = ignore_rates
        # Whether this process has reported an event since its last round.
        self.has_events = False
        # The jobs that the last round has left ready for a claim.
        self.admitted: list[Entry] = []
        self._unannounced: dict[int, str] = {}
        self._starts: dict[tuple[int, int], float] = {}
        self.timer = RoundTimer(alias, polls=polls)
        self.idle_keys = IdleKeys(alias, ROUND_SIZE)
        self._sweeper = Sweeper(alias, ROUND_SIZE)
        self._failures = Failures(alias)

    @property
    def due_at(self) -> float:
        """When to call `step` again at the latest, by the monotonic clock."""
        return self._failures.retry_at if self._failures.count else self.timer.due_at

    def note_started(self, job: Job, seconds: float = 0.0) -> None:
        """Remember that a job has started within `seconds` of its lease, for its rates."""
        self._starts[job.id, job.lease_fence] = seconds

    def note_settled(self, jobs: Iterable[Job]) -> None:
        """Remember jobs that have ended. One without gates may have become a parent meanwhile."""
        for job in jobs:
            if job.gated:
                self.has_events = self._polls
            else:
                self._sweeper.ended.append(job.id)

    def catch_up(self, seconds: float) -> None:
        """Run rounds until none is needed, another process runs one, or the time is up."""
        until = monotonic() + seconds
        while retry_on_conflict(self.alias, self.step) and self.due_at <= monotonic() < until:
            pass

    def step(self, peers: int = 1, *, has_room: bool = True) -> bool:
        """Run a round if one is needed; return whether one was. `peers` share the sweeping.

        `has_room`: the caller claims a job next. After a failure it does nothing for a while.
        Errors of the database are also raised, because the connection may be broken.
        """
        if (began := monotonic()) < self._failures.retry_at:
            return False
        try:
            was_needed = self._step(peers, has_room)
        except Exception as error:
            self._failures.add(error, monotonic() - began)
            if isinstance(error, Error):
                raise
            return False
        self._failures.count = 0
        return was_needed

    def _step(self, peers: int, has_room: bool) -> bool:
        # Always ask before a claim: a blocked job may be the most urgent one.
        is_due = self.timer.check(peers, must_ask=has_room and not self.has_events)
        self._sweeper.step(peers, has_waiters=self.timer.has_waiters)
        if self.timer.has_waiters:
            self.idle_keys.step(has_room=has_room)
        else:
            self.idle_keys.clear()
        if not (is_due or self.has_events or self._has_findings):
            return False
        must_repeat = bool(self._sweeper.stale) or not self._polls
        if not self._run_round():
            self.timer.due_at = monotonic() + (LOCKED_INTERVAL if self._has_findings else STANDBY)
        elif must_repeat:
            self.timer.due_at = monotonic()
        else:
            self.timer.check_after_round()
        return True

    @property
    def _has_findings(self) -> bool:
        """Whether this process knows of work that no due ticket shows."""
        return bool(self._sweeper.stale or self._starts or self.idle_keys.found)

    def _run_round(self) -> bool:
        """Run a round with what this process has found; return False if another one is running."""
        stale, starts, idleness = self._sweeper.stale, self._starts.copy(), self.idle_keys.found
        self.has_events, self.admitted = False, []
        done = run_round(self.alias, stale, starts, idleness, self.timer.since, self._ignore_rates)
        if done is None:
            return False
        self.admitted = done.jobs
        if self._polls:
            self._unannounced |= done.notifications
        elif done.notifications:
            announce(connections[self.alias], set(done.notifications.values()))
        self._sweeper.stale -= stale
        self.idle_keys.note_applied(idleness)
        for key in starts:
            self._starts.pop(key, None)
        return True

    def announce_unclaimed(self, claimed: Iterable[Job]) -> None:
        """Notify other workers of the admitted jobs that this one hasn't claimed."""
        if not self._unannounced:
            return
        left, self._unannounced = self._unannounced, {}
        for job in claimed:
            left.pop(job.id, None)
        if left:
            announce(connections[self.alias], set(left.values()))

    def has_work(self, states: Iterable[str | None] = BLOCKING) -> bool:
        """Return whether a round is needed now, after sweeping all tickets in these states."""
        if self._failures.count > 1:
            # Rounds keep failing.
            return False
        if self._sweeper.stale or self.timer.seconds_to_next() <= 0:
            return True
        return self._sweeper.find_first(states) or self.idle_keys.search(has_room=True)
