"""Conditions that stop a worker: job count, elapsed time, memory use or lack of work."""

from __future__ import annotations

from ..clock import monotonic
from .claimer import Claimer
from .options import WorkerOptions
from .runtime.system import resident_bytes

MEBIBYTE = 1024 * 1024
# Seconds between two measurements of the memory.
MEMORY_EVERY = 1.0


class StopConditions:
    """Checked after every poll."""

    def __init__(self, options: WorkerOptions, claimer: Claimer) -> None:
        self._options = options
        self._claimer = claimer
        self._began = monotonic()
        self._busy_at = self._began
        self._measured_at = 0.0

    def reached(self, *, busy: bool, leased: int) -> str | None:
        """Return which limit has been reached, or None. `busy`: a job was leased, waits or runs."""
        now = monotonic()
        options = self._options
        if busy:
            self._busy_at = now
        if options.max_time is not None and now - self._began >= options.max_time:
            return f"{options.max_time:g} s elapsed"
        if self._exceeds_memory(now):
            return f"over {options.max_memory:g} MiB of memory in use"
        if busy:
            return None
        if options.max_jobs is not None and leased >= options.max_jobs:
            return f"{leased} jobs done"
        if options.burst:
            return None if self._claimer.has_due() else "no jobs are due"
        return self._idle(now)

    def _idle(self, now: float) -> str | None:
        timeout = self._options.idle_timeout
        if timeout is None or now - self._busy_at < timeout:
            return None
        claimer = self._claimer
        # Leases before and after: a job may be reaped, or leased, between two queries.
        if claimer.has_leased() or claimer.has_due_or_retry() or claimer.has_leased():
            self._busy_at = now
            return None
        return f"idle for {timeout:g} s"

    def _exceeds_memory(self, now: float) -> bool:
        if self._options.max_memory is None or now - self._measured_at < MEMORY_EVERY:
            return False
        self._measured_at = now
        return resident_bytes() > self._options.max_memory * MEBIBYTE
