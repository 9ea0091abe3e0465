"""The jobs that a worker has leased and not yet settled, and how many more it has room for.

The claimer adds a job, a runner begins it, the renewer renews its lease, and the completer removes
it. Each job is a state machine:

    WAITING ──begin──> RUNNING ──stop──> CLEANUP ──end──> ENDED
    AWAITING_LOCK <──pause──┘

Several threads race for a job: its runner, the time limit, the shutdown. Each transition returns
whether it happened, so exactly one of them ends the job and reports it.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from django.db import Error

from ..clock import monotonic
from ..conf import QueueOptions
from ..exceptions import Interrupted, JobTimeout, Terminated, timed_out
from ..interrupts import Limits
from ..models import Job
from ..policies import Policy
from ..transitions import termination
from ..transitions.expiry import seconds_left
from ..values.failures import drop_tracebacks
from .runtime import process
from .runtime.scope import Interruption, Scope

if TYPE_CHECKING:
    from .admitter import PausedKeys

# With more finished jobs than this still to be settled, no more are leased. It is twice what one
# commit settles. All of them run again if the worker is killed.
MAX_UNSETTLED = 2000
# Seconds for which a worker polls more often after it had work.
RECENTLY_ACTIVE_FOR = 10.0

# Seconds of work, and jobs, that may be prefetched. Payloads of over 32 KB are read when their
# handlers begin, so that 1,000 jobs take 32 MB at most.
PREFETCH_SECONDS = 0.1
MAX_PREFETCH = 1000
# A claim may be up to 8 times as large as the one before: one quick job proves little.
GROWTH = 8
# The share of the newest run time in the mean.
WEIGHT = 0.1
# A run that took less may have been slow only because another thread had the interpreter.
LONG_RUN_TIME = 0.01

# When a leased job has waited this many seconds for its start, all unstarted jobs are released to
# other workers. The first limit is for when all slots are busy. The second is for when some are
# free: then a handler blocks the event loop, or an import takes long.
WAIT_FOR_SLOT = 0.2
WAIT_FOR_START = 1.0
# Seconds without leasing after jobs have waited here although slots were free. Doubled each time,
# up to LONGEST_BACKOFF.
FIRST_BACKOFF = 0.1
LONGEST_BACKOFF = 1.0
# Seconds that a coroutine has to clean up after its lease was lost, before an abort cancels it too.
CANCEL_AGAIN_AFTER = 3.0


class Phase(Enum):
    """The attempt's progress. In the first two phases the job can be released untried."""

    # For a thread, or for the event loop.
    WAITING = auto()
    # An atomic handler has a thread, but not yet SQLite's write lock.
    AWAITING_LOCK = auto()
    # The time limit applies in this phase only.
    RUNNING = auto()
    CLEANUP = auto()
    ENDED = auto()


class Lease(Enum):
    """The last known state of the lease."""

    HELD = auto()
    # The handler's transaction has locked the row: nobody can renew the lease or take the job.
    LOCKED = auto()
    # The handler's transaction has committed the ack.
    SETTLED = auto()
    LOST = auto()


class Fault(Enum):
    """Why an attempt failed, if the handler is not the cause."""

    # No attempt can succeed: the payload cannot be read, or the result cannot be stored.
    PERMANENT = auto()
    # This release does not know the task. Another one may.
    UNKNOWN_TASK = auto()
    # Nothing was written: an atomic handler's transaction lost a conflict, or the database failed
    # before the handler was called.
    CONFLICT = auto()


class Runnable(Protocol):
    """The interface of `execution.handlers.Handler`."""

    name: str
    policy: Policy
    is_async: bool
    serial: bool
    limits: Limits

    def prepare_thread(self) -> None: ...
    def bind(self, claimed: ClaimedJob) -> Callable[[], Any]: ...
    def stored(self, claimed: ClaimedJob, value: Any) -> str | None: ...


@dataclass(eq=False, slots=True)
class ClaimedJob:
    """One lease of a job. Times use the monotonic clock."""

    job: Job
    # None for a task, whose handler is assigned when it is about to run.
    payload_handler: InitVar[Runnable | None]
    options: QueueOptions
    # When the lease expires. Counted from before the claim, so never later than in the row.
    deadline: float
    # A job that is waiting, or was released, may not have one.
    handler: Runnable = field(init=False, repr=False)
    # Whether the handler passes the task on to another backend.
    is_forwarded: bool = False
    phase: Phase = Phase.WAITING
    # When the job began to wait or to run.
    since: float = field(default_factory=monotonic)
    # When the job expires unless it has started. It is then released, and a claim cancels it.
    start_by: float = field(init=False)
    lease: Lease = Lease.HELD
    # Why and when the attempt was told to stop, and what its handler is to raise.
    aborted_by: JobTimeout | Interrupted | Terminated | None = None
    aborted_at: float = 0.0
    _interruption: Interruption | None = None
    _is_past_soft_limit: bool = False
    # The latest request whose signal the handler was given.
    _request: termination.Request | None = None
    # The earliest time at which the coroutine may be cancelled. An abort cancels it only once.
    _cancel_from: float = -math.inf
    # Where the handler runs, for whoever has to abort it. Another thread may clear these.
    thread: int | None = None
    scope: Scope | None = None
    task: asyncio.Task[Any] | None = None
    fault: Fault | None = None
    # Set if the job has a limit or a rate. While one is paused, the job is released, not started.
    paused_keys: PausedKeys | None = None
    # A task's return value as JSON, and the TaskResult that was sent with task_started.
    result: str | None = None
    task_result: Any = None
    # Replaces the job's metadata when it is acknowledged.
    metadata_text: str | None = None
    # Whether the handler is inside `job.each()`, and whether it is to leave after this chunk.
    is_looping: bool = False
    gives_way: bool = False
    _lock: threading.Lock = field(default_factory=threading.Lock)
    # Identifies the lease: a worker may hold a job again before it has settled a lost one.
    key: tuple[int, int] = field(init=False)
    _own_limit: float | None = None

    def __post_init__(self, payload_handler: Runnable | None) -> None:
        self.key = self.job.id, self.job.lease_fence
        if self.job.metadata_text:
            self._own_limit = self.job.timeout
        expires = None
        if payload_handler is not None:
            self.handler, expires = payload_handler, payload_handler.policy.expires
        self.start_by = self.since + seconds_left(self.job, expires)

    @property
    def lapsed(self) -> bool:
        """Whether the lease has expired by this process's clock. It may still be renewed."""
        return self.job.lease_lost or monotonic() > self.deadline

    @property
    def on_loop(self) -> bool:
        """Whether the handler shares the worker's event loop. An atomic one gets its own."""
        return self.handler.is_async and not self.handler.policy.atomic

    @property
    def time_limit(self) -> float | None:
        """The seconds that the attempt may take."""
        # Like its policy's, a job's own limit is for running the task, not for forwarding it.
        own = self._own_limit and not self.is_forwarded
        return self._own_limit if own else self.handler.policy.timeout or self.options.timeout

    @property
    def is_overdue(self) -> bool:
        """Whether the attempt has exceeded its time limit."""
        limit = self.time_limit
        return self.phase is Phase.RUNNING and limit is not None and self.elapsed >= limit

    @property
    def was_interrupted(self) -> bool:
        """Whether an abort has reached the handler. Then it has failed, even if it returns."""
        return self._interruption is not None and self._interruption.has_struck

    @property
    def elapsed(self) -> float:
        """The seconds for which the job has been waiting or running."""
        return monotonic() - self.since

    def begin(self) -> bool:
        """Start the attempt and its time limit, unless the job was released or it is too late."""
        with self._lock:
            # No lease can be renewed behind the write lock. The ack shows whether it was lost.
            is_late = self.lapsed or monotonic() > self.start_by
            if self.paused_keys is not None and self.paused_keys.stops(self.job):
                is_late = True
            if self.phase is Phase.ENDED or (self.phase is Phase.WAITING and is_late):
                return False
            self.phase, self.since = Phase.RUNNING, monotonic()
            return True

    def pause(self, phase: Phase) -> None:
        """Wait again before the handler is called. The next `begin` restarts the time limit."""
        with self._lock:
            if self.phase is Phase.RUNNING:
                self.phase, self.since = phase, monotonic()
                self.aborted_by = self._interruption = None
                if self.scope is not None:
                    self.scope.runner.disarm()

    def abort(self, error: JobTimeout | Interrupted | Terminated) -> bool:
        """Interrupt a running attempt; return False if the reason does not apply. Thread-safe."""
        scope = self.scope
        with self._lock:
            if isinstance(error, JobTimeout):
                applies, kind = self.is_overdue, self.handler.limits.error
            elif isinstance(error, Terminated):
                applies, kind = scope is not None and self.phase is Phase.RUNNING, Terminated
            else:
                # The process is about to exit, so only what takes effect at once is of use.
                by_signal = scope is not None and scope.by_signal and self.phase is Phase.RUNNING
                applies, kind = self.task is not None or by_signal, Terminated
            if not applies or self.aborted_by is not None:
                return False
            self._interruption = Interruption(kind(str(error)), repeats=True)
            self.aborted_at, self.aborted_by = monotonic(), error
            if scope is not None:
                scope.interrupt(self._interruption, kill=True)
        self._cancel()
        return True

    def terminate(self, request: termination.Request) -> None:
        """Stop an attempt whose job was cancelled, unless it handles the request's signal."""
        if request == self._request or (scope := self.scope) is None:
            return
        if request.signal and scope.by_signal and process.has_job_handler(request.signal):
            interruption = Interruption(request.signal)
        elif request.signal and request.signal.name == "SIGUSR1":
            interruption = Interruption(self.handler.limits.soft_error())
        else:
            if self.abort(Terminated(termination.REASON)):
                self.lose()
            return
        self._request, self.job.was_signalled = request, True
        self.lose()
        with self._lock:
            if self.aborted_by is None:
                scope.interrupt(interruption, kill=False)

    def check_soft_limit(self) -> None:
        """Raise the handler's exception for a soft limit once it is due. That is no failure."""
        limits, scope = self.handler.limits, self.scope
        with self._lock:
            if scope is None or self.aborted_by or self.elapsed < (limits.soft or math.inf):
                return
            if not self._is_past_soft_limit:
                self._is_past_soft_limit = True
                scope.interrupt(Interruption(limits.soft_error()), kill=False)

    def insist(self) -> None:
        """Try again to interrupt an aborted attempt, wherever that has not worked yet."""
        if (scope := self.scope) is not None:
            scope.insist()
        if monotonic() >= self._cancel_from:
            self._cancel()

    def stop(self) -> None:
        """End the time limit: nothing is cancelled because of this attempt any more."""
        with self._lock:
            if self.phase in (Phase.RUNNING, Phase.AWAITING_LOCK):
                self.phase = Phase.CLEANUP

    def end(self, *only_from: Phase) -> bool:
        """End the job on this worker. Called through `ClaimedJobs`, which counts the free slots."""
        with self._lock:
            if self.phase is Phase.ENDED or (only_from and self.phase not in only_from):
                return False
            self.phase = Phase.ENDED
            return True

    def final_error(self, error: BaseException | None) -> BaseException | None:
        """Return the attempt's error, given what the handler raised (None if it returned)."""
        if type(error) is JobTimeout:
            error = timed_out(*error.args).with_traceback(error.__traceback__)
        reason = self.aborted_by
        if reason is None or self.lease is Lease.SETTLED:
            return error
        # A query that is cancelled during a fetch or a commit fails with the driver's own error.
        if not (self.was_interrupted or issubclass(type(error), Error)):
            return error
        traceback = reason.__traceback__ or (None if error is None else error.__traceback__)
        for replaced in (error, *(self._interruption.raised if self._interruption else ())):
            drop_tracebacks(replaced)
        return reason.with_traceback(traceback)

    def renew(self, requested_at: float) -> None:
        """Record that the lease was extended."""
        self.deadline = requested_at + self.options.visibility_timeout
        self.job.lease_lost = False

    def lose(self) -> None:
        """Record that the job is no longer ours, and cancel its handler if it is async."""
        with self._lock:
            if self.lease is not Lease.SETTLED:
                self.lease, self.job.lease_lost = Lease.LOST, True
        self._cancel()

    def mark_locked(self, locked: bool) -> None:
        """Record whether the handler's transaction has locked the row."""
        with self._lock:
            if self.lease in (Lease.HELD, Lease.LOCKED):
                self.lease = Lease.LOCKED if locked else Lease.HELD

    def mark_settled(self) -> None:
        """Record that the handler's transaction has committed the ack."""
        with self._lock:
            self.lease = Lease.SETTLED

    def _cancel(self) -> None:
        if (task := self.task) is not None:
            # Its loop may just have been closed.
            with suppress(RuntimeError):
                task.get_loop().call_soon_threadsafe(self._cancel_on_loop, task)

    def _cancel_on_loop(self, task: asyncio.Task[Any]) -> None:
        # Checked here, because a handler that blocked the loop may have finished meanwhile.
        if self.task is task and monotonic() >= self._cancel_from:
            self._cancel_from = monotonic() + CANCEL_AGAIN_AFTER
            if self._interruption is not None:
                self._cancel_from, self._interruption.has_struck = math.inf, True
            task.cancel()


class AttemptResult(NamedTuple):
    """How a job ended on this worker. The completer decides what becomes of it."""

    claimed: ClaimedJob
    error: BaseException | None = None
    # How long the attempt took. None: the job was not started, and is released.
    seconds: float | None = None


class ClaimedJobs:
    """The worker's leased jobs, counted so that the claimer knows how many more to lease."""

    def __init__(self, slots: int, wake: Callable[[], None]) -> None:
        self._slots = slots
        self.prefetch = Prefetch(slots)
        self._backoff = FIRST_BACKOFF
        self._backs_off_until = 0.0
        self._lock = threading.Lock()
        self._jobs: dict[tuple[int, int], ClaimedJob] = {}
        # The newest lease of each job, by the id of the job.
        self._latest: dict[int, ClaimedJob] = {}
        # Finished jobs whose rows another transaction has kept locked for long. Their leases are
        # renewed, but they no longer count: the worker goes on, and may end, without them.
        self._stuck: dict[tuple[int, int], ClaimedJob] = {}
        # The leases of jobs whose outcome the database refuses. They are left to expire.
        self._left_to_expire: set[tuple[int, int]] = set()
        # Jobs that no runner was given yet.
        self._new: list[ClaimedJob] = []
        self._unfinished = 0
        self._isolated: set[ClaimedJob] = set()
        self._moved_at = monotonic()
        self._wake = wake
        # The claimer is woken when at most this many jobs are unfinished.
        self._wake_at = 0
        # Whether it is also woken whenever a job is settled.
        self._wake_when_settled = False
        # Whether an isolated job waits for a slot. It gets one only when another job is settled, so
        # the end of a handler does not wake the claimer meanwhile.
        self._isolated_waits = False

    def add(self, claimed: Sequence[ClaimedJob], *, isolated: bool = False) -> None:
        """Add jobs that were just leased. An earlier lease of the same job is lost."""
        self._moved_at = monotonic()
        for one in claimed:
            if (older := self._latest.get(one.job.id)) is not None:
                older.lose()
        with self._lock:
            for one in claimed:
                self._jobs[one.key] = self._latest[one.job.id] = one
            self._new += claimed
            self._unfinished += len(claimed)
            self._isolated.update(claimed if isolated else ())

    def room(self) -> int:
        """Return how many more jobs fit. If none does, the claimer is woken when that changes."""
        if self.is_behind or monotonic() < self._backs_off_until:
            return 0
        if self._isolated:
            # No prefetch, and finished jobs count until they are settled: in a crash they would run
            # again.
            return self._slots - len(self._jobs)
        # Nothing is prefetched behind jobs that run long.
        ahead = 0 if self.is_stalled(PREFETCH_SECONDS) else self.prefetch.count()
        # Lease again when half of what was prefetched is used up: claims are few and large, and the
        # other half keeps the runners busy until the answer is there.
        self._wake_at, self._isolated_waits = max(self._slots - 1, ahead // 2), False
        unfinished = self._unfinished
        return 0 if unfinished > self._wake_at else self._slots + ahead - unfinished

    def reserve_isolated(self) -> bool:
        """Return whether an isolated job fits. If not, the claimer is woken when one is settled."""
        self._isolated_waits |= (is_full := len(self._jobs) >= self._slots)
        return not is_full

    def begin_poll(self) -> None:
        """Have a job that is settled during the poll wake the claimer afterwards."""
        self._wake_when_settled = True

    def end_poll(self) -> None:
        """Record that the poll found no job that waits for another one to be settled."""
        self._wake_when_settled = bool(self._isolated)

    def withdraw_overdue(self) -> list[ClaimedJob]:
        """Withdraw all unstarted jobs if one has waited too long, and lease fewer for a while."""
        if (waited := self.longest_wait()) < WAIT_FOR_SLOT:
            return []
        if self.running >= self._slots:
            self.prefetch.reset()
        elif waited < WAIT_FOR_START:
            return []
        else:
            now = monotonic()
            # Double the back-off, or start over if the last one ended long ago.
            is_first = now - self._backs_off_until > 2 * LONGEST_BACKOFF
            self._backoff = FIRST_BACKOFF if is_first else min(2 * self._backoff, LONGEST_BACKOFF)
            self._backs_off_until = now + self._backoff
        return self.withdraw(at_lock=False)

    @property
    def new(self) -> Sequence[ClaimedJob]:
        """The jobs that `take_new` would return."""
        return self._new

    def take_new(self) -> list[ClaimedJob]:
        """Return the jobs that no runner has been given yet; each is returned once."""
        with self._lock:
            new, self._new = self._new, []
        return new

    def withdraw(self, *, at_lock: bool = True) -> list[ClaimedJob]:
        """Return the unstarted jobs, and prevent runners from starting them.

        `at_lock=False` skips jobs that wait for the write lock: releasing them frees no thread.
        """
        phases = [Phase.WAITING, Phase.AWAITING_LOCK] if at_lock else [Phase.WAITING]
        with self._lock:
            waiting = [claimed for claimed in self._jobs.values() if claimed.end(*phases)]
            self._unfinished -= len(waiting)
        if waiting:
            self._wake()
        return waiting

    def finish(
        self, ended: AttemptResult, settle: Callable[[AttemptResult], None], *only_from: Phase
    ) -> bool:
        """End a job and hand it to `settle`, unless another thread was first or the phase is wrong.

        Both happen under the lock, so the shutdown never sees an ended job that is not handed over.
        """
        with self._lock:
            if not ended.claimed.end(*only_from):
                return False
            self._unfinished -= 1
            self._moved_at = monotonic()
            settle(ended)
        if self._unfinished <= self._wake_at and not self._isolated_waits:
            self._wake()
        return True

    def notify_stopping(self) -> None:
        """Set `job.stopping` on all jobs. Takes no lock, because signal handlers call it."""
        for claimed in self._jobs.copy().values():
            claimed.job.stopping = True

    def remove(self, claimed: Iterable[ClaimedJob]) -> None:
        """Remove jobs that are settled or lost."""
        was_behind = self.is_behind
        with self._lock:
            for one in claimed:
                if self._jobs.pop(one.key, None) is None:
                    self._stuck.pop(one.key, None)
                self._isolated.discard(one)
                if self._latest.get(one.job.id) is one:
                    del self._latest[one.job.id]
        if self._wake_when_settled or was_behind:
            self._wake()

    def set_aside(self, claimed: ClaimedJob) -> bool:
        """Stop waiting for a finished job whose row is locked; return whether it was waited for."""
        with self._lock:
            is_new = self._jobs.pop(claimed.key, None) is not None
            if is_new:
                self._stuck[claimed.key] = claimed
                self._isolated.discard(claimed)
        self._wake()
        return is_new

    def leave_to_expire(self, claimed: ClaimedJob) -> None:
        """Remember the lease of a job that could not be settled."""
        self._left_to_expire.add(claimed.key)

    def has_lease(self, job: Job) -> bool:
        """Return whether this worker knows of the lease that is in the row of a job.

        It does not if the connection broke before the claim was answered.
        """
        # `fence` is that of the row, `lease_fence` that of the lease that a worker got.
        key = (job.id, job.fence)
        with self._lock:
            return any(key in known for known in (self._jobs, self._stuck, self._left_to_expire))

    def is_stalled(self, seconds: float) -> bool:
        """Return whether jobs run, and none was leased or has finished for this many seconds."""
        return self._unfinished > 0 and monotonic() - self._moved_at > seconds

    def longest_wait(self) -> float:
        """Return for how many seconds the oldest unstarted job has waited here."""
        with self._lock:
            # Jobs start in the order in which they were claimed.
            for claimed in self._jobs.values():
                if claimed.phase is Phase.WAITING:
                    return claimed.elapsed
        return 0.0

    def mark_lapsed(self) -> list[ClaimedJob]:
        """Mark jobs whose lease has expired by this process's clock; return those newly marked."""
        now = monotonic()
        lapsed = [
            claimed
            for claimed in self.all()
            if now > claimed.deadline and claimed.lease is Lease.HELD and not claimed.job.lease_lost
        ]
        for claimed in lapsed:
            claimed.job.lease_lost = True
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
        return len(self._jobs) - self._unfinished > MAX_UNSETTLED

    @property
    def running(self) -> int:
        """How many jobs are in their handlers, or wait for the write lock."""
        return sum(claimed.phase not in (Phase.WAITING, Phase.ENDED) for claimed in self.all())

    @property
    def has_isolated(self) -> bool:
        """Whether a job is held that has ever lost a lease: it may have crashed a worker.

        Nothing is prefetched beside such a job: another crash would take those jobs down too.
        """
        return bool(self._isolated)

    @property
    def needs_settling(self) -> bool:
        """Whether the next job can be leased only when a finished one is settled."""
        return self.has_isolated or self._isolated_waits

    def __len__(self) -> int:
        """How many jobs are held, without those set aside."""
        return len(self._jobs)

    def all(self) -> list[ClaimedJob]:
        """Return all currently held jobs."""
        with self._lock:
            return [*self._jobs.values(), *self._stuck.values()]


class Prefetch:
    """Learns from the run time of jobs how many to prefetch."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._mean: float | None = None
        self._limit = 0

    def ran(self, seconds: float) -> None:
        """Add a job's run time to the mean. A long one weighs at least 1 / concurrency."""
        if self._mean is None:
            self._mean = seconds
        elif seconds > self._mean and seconds > LONG_RUN_TIME:
            self._mean += max(WEIGHT, 1 / self._concurrency) * (seconds - self._mean)
        else:
            self._mean += WEIGHT * (seconds - self._mean)

    def count(self) -> int:
        """Return how many jobs may be held unstarted."""
        if self._mean is None or self._mean > PREFETCH_SECONDS:
            return 0
        by_time = int(PREFETCH_SECONDS * self._concurrency / max(self._mean, 1e-6))
        return min(by_time, self._limit, MAX_PREFETCH)

    def claimed(self, count: int) -> None:
        """Let the next claim be up to 8 times as large as one of `count` jobs."""
        self._limit = min(MAX_PREFETCH, max(GROWTH, count * GROWTH))

    def reset(self) -> None:
        """Prefetch nothing until the next claim: prefetched jobs waited for too long."""
        self._limit = 0
