"""A job that this worker has leased, as a state machine.

    WAITING ──begin──> RUNNING ──stop──> CLEANUP ──end──> ENDED
    AWAITING_LOCK <──pause──┘

Several threads race for a job: its runner, the time limit, the shutdown. Each transition returns
whether it happened, so exactly one of them ends the job and reports it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from ..clock import monotonic
from ..conf import QueueOptions
from ..exceptions import Interrupted, JobTimeout
from ..models import Job
from ..policies import Policy
from ..transitions.expiry import seconds_left
from .runtime.scope import Scope


class Phase(Enum):
    """How far the attempt is. In the first two phases the job can be released untried."""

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

    def prepare_thread(self) -> None: ...
    def bind(self, held: Held) -> Callable[[], Any]: ...
    def stored(self, held: Held, value: Any) -> str | None: ...


@dataclass(eq=False, slots=True)
class Held:
    """One lease of a job. Times use the monotonic clock."""

    job: Job
    handler: Runnable
    options: QueueOptions
    # When the lease expires. Counted from before the claim, so never later than in the row.
    deadline: float
    phase: Phase = Phase.WAITING
    # When the job began to wait or to run.
    since: float = field(default_factory=monotonic)
    # When the job expires unless it has started. It is then released, and a claim cancels it.
    start_by: float = field(init=False)
    lease: Lease = Lease.HELD
    aborted_by: JobTimeout | Interrupted | None = None
    # Where the handler runs, for whoever has to abort it.
    thread: int | None = None
    scope: Scope | None = None
    task: asyncio.Task[Any] | None = None
    fault: Fault | None = None
    # A task's return value as JSON, and the TaskResult that was sent with task_started.
    result: str | None = None
    task_result: Any = None
    # Replaces the job's metadata when it is acknowledged.
    metadata_text: str | None = None
    _lock: threading.Lock = field(default_factory=threading.Lock)
    # Identifies the lease: a worker may hold a job again before it has settled a lost one.
    key: tuple[int, int] = field(init=False)

    def __post_init__(self) -> None:
        self.key = self.job.id, self.job.lease_fence
        self.start_by = self.since + seconds_left(self.job, self.handler.policy.expires)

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
        return self.handler.policy.timeout or self.options.timeout

    @property
    def is_overdue(self) -> bool:
        """Whether the attempt has exceeded its time limit."""
        limit = self.time_limit
        return self.phase is Phase.RUNNING and limit is not None and self.elapsed >= limit

    @property
    def elapsed(self) -> float:
        """The seconds for which the job has been waiting or running."""
        return monotonic() - self.since

    def begin(self) -> bool:
        """Start the attempt and its time limit, unless the job was released or it is too late."""
        with self._lock:
            # No lease can be renewed behind the write lock. The ack shows whether it was lost.
            is_late = self.lapsed or monotonic() > self.start_by
            if self.phase is Phase.ENDED or (self.phase is Phase.WAITING and is_late):
                return False
            self.phase, self.since = Phase.RUNNING, monotonic()
            return True

    def pause(self, phase: Phase) -> None:
        """Wait again before the handler is called. The next `begin` restarts the time limit."""
        with self._lock:
            if self.phase is Phase.RUNNING:
                self.phase, self.since, self.aborted_by = phase, monotonic(), None

    def abort(self, error: JobTimeout | Interrupted) -> bool:
        """Make a running attempt end with this error, and cancel its handler if it is async."""
        with self._lock:
            applies = self.is_overdue if isinstance(error, JobTimeout) else self.task is not None
            if not applies or self.aborted_by is not None:
                return False
            self.aborted_by = error
        self._cancel()
        return True

    def stop(self) -> None:
        """End the time limit: nothing is cancelled because of this attempt any more."""
        with self._lock:
            if self.phase in (Phase.RUNNING, Phase.AWAITING_LOCK):
                self.phase = Phase.CLEANUP

    def end(self, *only_from: Phase) -> bool:
        """End the job on this worker. Called through `Holdings`, which counts the free slots."""
        with self._lock:
            if self.phase is Phase.ENDED or (only_from and self.phase not in only_from):
                return False
            self.phase = Phase.ENDED
            return True

    def final_error(self, error: BaseException | None) -> BaseException | None:
        """Return the attempt's error, given what the handler raised (None if it returned)."""
        reason = self.aborted_by
        if reason is None or self.lease is Lease.SETTLED:
            return error
        if isinstance(reason, Interrupted) and not issubclass(type(error), asyncio.CancelledError):
            # The handler finished by itself.
            return error
        if reason.__traceback__ is None and error is not None:
            reason.__traceback__ = error.__traceback__
        return reason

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
                task.get_loop().call_soon_threadsafe(task.cancel)


class Ended(NamedTuple):
    """How a job ended on this worker. The settler decides what becomes of it."""

    held: Held
    error: BaseException | None = None
    # How long the attempt took. None: the job was not started, and is released.
    seconds: float | None = None
