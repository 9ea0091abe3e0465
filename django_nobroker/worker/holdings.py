"""What a worker holds: every job that it has leased and not yet settled.

The claimer adds a job, a runner begins it, the keeper renews its lease, and the settler removes it.
Each job is either begun by a runner or released unstarted, and never both, whatever fails.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from ..clock import monotonic
from ..conf import QueueOptions
from ..exceptions import JobTimeout
from ..models import Job
from ..policies import Policy
from .runtime.sessions import Sessions

# With more finished jobs than this still to be settled, no more are leased. It is twice what one
# commit settles. All of them run again if the worker is killed.
MOST_UNSETTLED = 2000
# Seconds for which a worker polls more often after it had work.
RECENTLY_ACTIVE_FOR = 10.0


class Fault(Enum):
    """Why a job did not end as its handler's own success or error."""

    # No attempt can succeed: the payload cannot be read, or the result cannot be stored.
    PERMANENT = auto()
    # This release does not know the task. Another one may.
    UNKNOWN_TASK = auto()
    # Nothing was written: the transaction of an atomic handler lost against another one, or the
    # database failed before the function was called.
    CONFLICT = auto()


class Runnable(Protocol):
    """What runs a job: the handler of a payload (`handlers`), or a task (`tasks`)."""

    @property
    def name(self) -> str:
        """What messages call it."""

    @property
    def policy(self) -> Policy:
        """What is done with its failures."""

    @property
    def function(self) -> Callable[..., Any]:
        """The user's function."""

    @property
    def is_async(self) -> bool:
        """Whether the function is a coroutine function."""

    @property
    def on_loop(self) -> bool:
        """Whether it runs on the event loop, and not on a thread."""

    def arguments(self, held: Held) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return what to call the function with; raise for a payload that does not fit."""

    def stored(self, held: Held, value: Any) -> str | None:
        """Return what is kept of the value that the function returned; raise if it cannot be."""


class HeldDefaults:
    """The fields of `Held` that change while a job is held.

    Defaults, kept on the class because most jobs never change them.
    """

    # When the handler began and ended, by the monotonic clock. None: it has not begun.
    started: float | None = None
    ended: float = 0.0
    # Whether its thread waits for SQLite's write lock, which an atomic handler needs to begin.
    awaits_lock: bool = False
    # Whether its long run has been logged.
    warned: bool = False
    # Whether the handler has ended, or will never be called.
    is_over: bool = False
    # Whether the handler's own transaction has locked the row: then nobody can renew the lease, or
    # take the job.
    is_locked: bool = False
    # Whether the database says that the lease is lost. `job.lease_lost` is also set when it has
    # expired by this process's clock, until it can be renewed after all.
    is_lost: bool = False
    # Whether the handler's own transaction has settled the job: there is nothing left to write.
    is_settled: bool = False
    # Whether the payload was too large to be read with the lease.
    is_large: bool = False
    # Whether the task was forwarded to another backend, which reports its result.
    is_forwarded: bool = False
    fault: Fault | None = None
    # The value that a task returned, as JSON.
    result: str | None = None
    # The TaskResult that Django's signals carry; None until the task starts.
    task_result: Any = None
    # The headers by which Sentry knows the trace of this attempt.
    sentry_trace: Mapping[str, Any] | None = None
    # Whether the handler was cancelled because the worker ends, which is no failure of the job.
    interrupted: bool = False
    # Whether the settler has taken up how the job ended.
    is_reported: bool = False
    # Cancels the handler. None unless an async one runs.
    cancel: Callable[[], Any] | None = None
    # What the event loop runs for it.
    task: asyncio.Task[Any] | None = None
    # When `Timeouts` acts next, by the monotonic clock: at the time limit, then at the end of the
    # grace period. None: the attempt has no limit.
    times_out_at: float | None = None
    # The thread that runs it, and the connections of that thread, for whoever must end it.
    thread: int | None = None
    sessions: Sessions | None = None
    # Where it is held.
    holdings: Holdings | None = None
    # The error to fail the attempt with, set once it has exceeded its time limit.
    timed_out: JobTimeout | None = None


@dataclass(eq=False)
class Held(HeldDefaults):
    """One lease of a job, and what this worker knows of it."""

    job: Job
    handler: Runnable
    options: QueueOptions
    # When the lease expires, by the monotonic clock. It is counted from before the claim was sent,
    # so it is never later than the time in the row.
    deadline: float
    # Whether the job has lost a lease before: see `Holdings.has_solo`.
    solo: bool
    # Tells leases apart: a worker may lease a job again while it still holds an earlier lease of
    # the same job.
    key: tuple[int, int] = field(init=False)
    # When the lease was taken, by the monotonic clock.
    leased_at: float = field(init=False)
    # Since when the job has waited to start, by the monotonic clock. `wait_again` resets it.
    since: float = field(default_factory=monotonic)

    def __post_init__(self) -> None:
        self.key = (self.job.id, self.job.lease_fence)
        self.leased_at = self.deadline - self.options.visibility_timeout

    @property
    def is_waiting(self) -> bool:
        """Whether its handler has not been called, and still may be."""
        return self.started is None and not self.is_over

    @property
    def lapsed(self) -> bool:
        """Whether the lease has expired, by the clock of this process."""
        return self.job.lease_lost or monotonic() > self.deadline

    def final_error(self, error: BaseException | None) -> BaseException | None:
        """Return the attempt's error, given what the handler raised (None if it returned).

        After a timeout that is always JobTimeout, unless an atomic handler has committed.
        """
        if self.timed_out is None or self.is_settled:
            return error
        if self.timed_out.__traceback__ is None and error is not None:
            self.timed_out.__traceback__ = error.__traceback__
        return self.timed_out

    def lose(self) -> None:
        """Mark the job as no longer ours; cancel its handler if that can be cancelled."""
        self.is_lost = self.job.lease_lost = True
        cancel = self.cancel
        if cancel is not None:
            cancel()


class Ended(NamedTuple):
    """How a job ended on this worker: the settler decides what becomes of it."""

    held: Held
    # What its handler raised, or None.
    error: BaseException | None
    # How many seconds its handler took. None: the job was not begun, and is released.
    seconds: float | None


def unstarted(held: Held) -> Ended:
    """Return what tells the settler to release a job."""
    return Ended(held, None, None)


class Holdings:
    """The jobs held, counted so that the claimer knows how many more it can start soon."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._lock = threading.Lock()
        self._held: dict[tuple[int, int], Held] = {}
        # The newest lease of each job, by the id of the job.
        self._latest: dict[int, Held] = {}
        # Finished jobs whose rows another transaction has kept locked for long. Their leases are
        # renewed, but they no longer count: the worker goes on, and may end, without them.
        self._stuck: dict[tuple[int, int], Held] = {}
        # The leases of jobs whose outcome the database refuses. They are left to expire.
        self._left_to_expire: set[tuple[int, int]] = set()
        # Running jobs with a time limit. `clock_lock` decides the race between a handler that ends
        # and `Timeouts` cancelling it.
        self.limited: dict[tuple[int, int], Held] = {}
        self.clock_lock = threading.Lock()
        # Jobs that no runner was given yet.
        self._new: deque[Held] = deque()
        self._unfinished = 0
        self._solo = 0
        self._moved_at = monotonic()
        self._wake = wake
        # The feeder is woken when at most this many jobs are unfinished.
        self.wake_at = 0
        # Whether it is also woken whenever a job is settled.
        self.wake_when_settled = False
        # Whether a solo job waits for a slot. It gets one only when another job is settled, so
        # the end of a handler does not wake the feeder meanwhile.
        self.solo_waits = False

    def add(self, held: Sequence[Held]) -> None:
        """Take in jobs that were just leased. An earlier lease of the same job is lost."""
        self._moved_at = monotonic()
        for one in held:
            if (older := self._latest.get(one.job.id)) is not None:
                older.lose()
        with self._lock:
            for one in held:
                one.holdings = self
                self._held[one.key] = self._latest[one.job.id] = one
                self._new.append(one)
                self._unfinished += 1
                self._solo += one.solo

    def take_new(self) -> list[Held]:
        """Return the jobs that no runner has been given yet; each is returned once."""
        with self._lock:
            new = list(self._new)
            self._new.clear()
        return new

    def begin(self, held: Held) -> bool:
        """Mark a job as started, just before its handler is called; return whether it may be.

        It may not if the job was withdrawn, or if its lease has expired. If it has expired, the
        main thread releases the job a little later.
        """
        with self._lock:
            now = monotonic()
            # As Held.lapsed, which would read the clock a second time.
            if held.is_over or held.job.lease_lost or now > held.deadline:
                return False
            held.started = now
        return True

    def start_clock(self, held: Held) -> None:
        """Start the time limit of an attempt, if it has one."""
        timeout = held.handler.policy.timeout or held.options.timeout
        if timeout is not None:
            held.times_out_at = monotonic() + timeout
            held.thread = threading.get_ident()
            with self.clock_lock:
                self.limited[held.key] = held

    def stop_clock(self, held: Held) -> None:
        """End the time limit: from here on nothing is cancelled because of this attempt."""
        if held.times_out_at is not None:
            with self.clock_lock:
                self.limited.pop(held.key, None)

    def await_lock(self, held: Held) -> None:
        """Mark a job as not started while its thread waits for SQLite's write lock.

        Until `begin_locked` is called it has no time limit, and is released if the worker stops.
        """
        self.stop_clock(held)
        # Discard a timeout that has just fired: the handler has not been called yet.
        held.timed_out = None
        with self._lock:
            held.started, held.awaits_lock = None, True

    def begin_locked(self, held: Held) -> bool:
        """Mark a job as started that has the write lock; return whether it may be.

        It may not if it was released. Its lease may have expired, as nobody could renew it: whether
        it is lost shows at the end of the transaction.
        """
        with self._lock:
            if held.is_over:
                return False
            held.started, held.awaits_lock = monotonic(), False
        if held.times_out_at is not None:
            self.start_clock(held)
        return True

    def wait_again(self, held: Held) -> None:
        """Mark a prepared job as not started: it waits for the event loop, which may be blocked.

        It can be withdrawn until `begin` is called once more.
        """
        with self._lock:
            held.started, held.since = None, monotonic()

    def withdraw(self, *, at_lock: bool = True) -> list[Held]:
        """Return the jobs that have not been begun; no runner will begin them any more.

        `at_lock=False` skips jobs that wait for the write lock: releasing them frees no thread.
        """
        with self._lock:
            waiting = [
                one
                for one in self._held.values()
                if one.is_waiting and (at_lock or not one.awaits_lock)
            ]
            for one in waiting:
                one.is_over = True
            self._unfinished -= len(waiting)
        if waiting:
            self._wake()
        return waiting

    def finished(self, held: Held) -> None:
        """Mark a job as over: its handler has ended, was given up, or will not be called."""
        held.ended = monotonic()
        if held.started is not None:
            # A job that was not started does not show that jobs make progress.
            self._moved_at = held.ended
        if held.is_large:
            # It need not stay in memory until the job is settled.
            held.job.let_go_of_payload()
        with self._lock:
            # A handler that was given up may still end later: it counts once.
            self._unfinished -= not held.is_over
            held.is_over = True
        if self._unfinished <= self.wake_at and not self.solo_waits:
            self._wake()

    def remove(self, held: Iterable[Held]) -> None:
        """Remove jobs that are settled or lost."""
        was_behind = self.is_behind
        with self._lock:
            for one in held:
                if self._held.pop(one.key, None) is not None:
                    self._solo -= one.solo
                elif self._stuck.pop(one.key, None) is None:
                    continue
                if self._latest.get(one.job.id) is one:
                    del self._latest[one.job.id]
        if self.wake_when_settled or was_behind:
            self._wake()

    def set_aside(self, held: Held) -> bool:
        """Stop waiting for a finished job whose row is locked; return whether it was waited for."""
        with self._lock:
            is_new = self._held.pop(held.key, None) is not None
            if is_new:
                self._stuck[held.key] = held
                self._solo -= held.solo
        self._wake()
        return is_new

    def leave_to_expire(self, held: Held) -> None:
        """Remember the lease of a job that could not be settled."""
        self._left_to_expire.add(held.key)

    def has_lease(self, job: Job) -> bool:
        """Return whether this worker knows of the lease that is in the row of a job.

        It does not if the connection broke before the claim was answered.
        """
        # `fence` is that of the row, `lease_fence` that of the lease that a worker got.
        key = (job.id, job.fence)
        with self._lock:
            return any(key in known for known in (self._held, self._stuck, self._left_to_expire))

    def is_stalled(self, seconds: float) -> bool:
        """Return whether jobs run, and none was leased or has finished for this many seconds."""
        return self._unfinished > 0 and monotonic() - self._moved_at > seconds

    def longest_wait(self) -> float:
        """Return for how many seconds the oldest unstarted job has waited here."""
        with self._lock:
            # They start in the order in which they came.
            for held in self._held.values():
                if held.is_waiting and not held.awaits_lock:
                    return monotonic() - held.since
        return 0.0

    def mark_lapsed(self) -> list[Held]:
        """Mark jobs whose lease has expired by this process's clock; return those newly marked."""
        lapsed = [
            held
            for held in self.all()
            if held.lapsed and not (held.job.lease_lost or held.is_locked or held.is_settled)
        ]
        for held in lapsed:
            held.job.lease_lost = True
        return lapsed

    @property
    def is_recently_active(self) -> bool:
        """Whether a job was leased or has finished in the last 10 seconds."""
        return monotonic() - self._moved_at < RECENTLY_ACTIVE_FOR

    @property
    def unfinished(self) -> int:
        """How many jobs wait for a runner or run."""
        return self._unfinished

    @property
    def is_behind(self) -> bool:
        """Whether too many jobs have finished and are not settled yet."""
        return len(self._held) - self._unfinished > MOST_UNSETTLED

    @property
    def running(self) -> int:
        """How many jobs are in their handlers, or wait for the write lock."""
        return sum(
            held.awaits_lock or not held.is_waiting for held in self.all() if not held.is_over
        )

    @property
    def has_solo(self) -> bool:
        """Whether a job is held that has ever lost a lease: it may have crashed a worker.

        Nothing is prefetched beside such a job: another crash would take those jobs down too.
        """
        return self._solo > 0

    @property
    def needs_settling(self) -> bool:
        """Whether the next job can be leased only when a finished one is settled."""
        return self.has_solo or self.solo_waits

    def __len__(self) -> int:
        """How many jobs are held, without those set aside."""
        return len(self._held)

    def all(self) -> list[Held]:
        """Return all that is held now."""
        with self._lock:
            return [*self._held.values(), *self._stuck.values()]
