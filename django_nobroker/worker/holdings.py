"""The jobs that a worker has leased and not yet settled.

The claimer adds a job, a runner begins it, the keeper renews its lease, and the settler removes it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence

from ..clock import monotonic
from ..models import Job
from .held import Ended, Held, Lease, Phase

# With more finished jobs than this still to be settled, no more are leased. It is twice what one
# commit settles. All of them run again if the worker is killed.
MAX_UNSETTLED = 2000
# Seconds for which a worker polls more often after it had work.
RECENTLY_ACTIVE_FOR = 10.0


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
        # Jobs that no runner was given yet.
        self._new: list[Held] = []
        self._unfinished = 0
        self._solo: set[Held] = set()
        self._moved_at = monotonic()
        self._wake = wake
        # The feeder is woken when at most this many jobs are unfinished.
        self.wake_at = 0
        # Whether it is also woken whenever a job is settled.
        self.wake_when_settled = False
        # Whether a solo job waits for a slot. It gets one only when another job is settled, so
        # the end of a handler does not wake the feeder meanwhile.
        self.solo_waits = False

    def add(self, held: Sequence[Held], *, solo: bool = False) -> None:
        """Take in jobs that were just leased. An earlier lease of the same job is lost."""
        self._moved_at = monotonic()
        for one in held:
            if (older := self._latest.get(one.job.id)) is not None:
                older.lose()
        with self._lock:
            for one in held:
                self._held[one.key] = self._latest[one.job.id] = one
            self._new += held
            self._unfinished += len(held)
            self._solo.update(held if solo else ())

    def take_new(self) -> list[Held]:
        """Return the jobs that no runner has been given yet; each is returned once."""
        with self._lock:
            new, self._new = self._new, []
        return new

    def withdraw(self, *, at_lock: bool = True) -> list[Held]:
        """Return the unstarted jobs, and prevent runners from starting them.

        `at_lock=False` skips jobs that wait for the write lock: releasing them frees no thread.
        """
        phases = [Phase.WAITING, Phase.AWAITING_LOCK] if at_lock else [Phase.WAITING]
        with self._lock:
            waiting = [held for held in self._held.values() if held.end(*phases)]
            self._unfinished -= len(waiting)
        if waiting:
            self._wake()
        return waiting

    def finish(self, ended: Ended, settle: Callable[[Ended], None], *only_from: Phase) -> bool:
        """End a job and hand it to `settle`, unless another thread was first or the phase is wrong.

        Both happen under the lock, so the shutdown never sees an ended job that is not handed over.
        """
        with self._lock:
            if not ended.held.end(*only_from):
                return False
            self._unfinished -= 1
            self._moved_at = monotonic()
            settle(ended)
        if self._unfinished <= self.wake_at and not self.solo_waits:
            self._wake()
        return True

    def notify_stopping(self) -> None:
        """Set `job.stopping` on all jobs. Takes no lock, because signal handlers call it."""
        for held in self._held.copy().values():
            held.job.stopping = True

    def remove(self, held: Iterable[Held]) -> None:
        """Remove jobs that are settled or lost."""
        was_behind = self.is_behind
        with self._lock:
            for one in held:
                if self._held.pop(one.key, None) is None:
                    self._stuck.pop(one.key, None)
                self._solo.discard(one)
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
                self._solo.discard(held)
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
                if held.phase is Phase.WAITING:
                    return held.elapsed
        return 0.0

    def mark_lapsed(self) -> list[Held]:
        """Mark jobs whose lease has expired by this process's clock; return those newly marked."""
        now = monotonic()
        lapsed = [
            held
            for held in self.all()
            if now > held.deadline and held.lease is Lease.HELD and not held.job.lease_lost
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
        return len(self._held) - self._unfinished > MAX_UNSETTLED

    @property
    def running(self) -> int:
        """How many jobs are in their handlers, or wait for the write lock."""
        return sum(held.phase not in (Phase.WAITING, Phase.ENDED) for held in self.all())

    @property
    def has_solo(self) -> bool:
        """Whether a job is held that has ever lost a lease: it may have crashed a worker.

        Nothing is prefetched beside such a job: another crash would take those jobs down too.
        """
        return bool(self._solo)

    @property
    def needs_settling(self) -> bool:
        """Whether the next job can be leased only when a finished one is settled."""
        return self.has_solo or self.solo_waits

    def __len__(self) -> int:
        """How many jobs are held, without those set aside."""
        return len(self._held)

    def all(self) -> list[Held]:
        """Return all currently held jobs."""
        with self._lock:
            return [*self._held.values(), *self._stuck.values()]
