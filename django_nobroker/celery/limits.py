"""The time limits of a Celery task, which the worker enforces; see `interrupts`."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from celery.exceptions import SoftTimeLimitExceeded

from ..db.clock import monotonic
from ..exceptions import timed_out
from ..interrupts import Limits, may_raise_at_signal
from ..models import Job
from ..values import metadata
from ..worker.runtime.process import can_interrupt_this_thread
from .app import get_app, get_task, setting

# Seconds that a task without a hard time limit may run beyond its soft one.
CLEANUP_TIME = 5.0


class HardTimeLimit(BaseException):
    """Ends a task. Not an Exception, so that neither the task nor the tracer handles it."""


def of(job: Job) -> tuple[float | None, float | None]:
    """Return the hard and the soft time limit of a job, in seconds."""
    task = get_task(job.task)
    hard, soft = job.system_metadata.get(metadata.TIME_LIMITS, (None, None))
    hard = float(hard or task.time_limit or setting(get_app(), "task_time_limit") or 0)
    soft = float(soft or task.soft_time_limit or setting(get_app(), "task_soft_time_limit") or 0)
    hard = hard or (soft + CLEANUP_TIME if soft else 0)
    if own := job.timeout:
        # An operator has changed the job's limit. The soft one keeps its share of the time.
        hard, soft = own, soft and soft * own / hard
    return hard or None, soft or None


def exceptions_of(job: Job) -> Limits:
    """Return what the worker raises in a job at its limits."""
    hard, soft = of(job)
    return Limits(
        HardTimeLimit, SoftTimeLimitExceeded, soft if soft and hard and soft < hard else None
    )


@contextmanager
def by_alarm(job: Job) -> Iterator[None]:
    """Enforce the limits in the testing helpers, which have no thread to watch the job."""
    (hard, _), limits = of(job), exceptions_of(job)
    if hard is None or not can_interrupt_this_thread():
        yield
        return
    start = monotonic()
    steps = [(limits.soft, limits.soft_error)] if limits.soft else []
    steps.append((hard, limits.error))

    def check(number: int, frame: FrameType | None) -> None:
        if steps and monotonic() - start >= steps[0][0] and may_raise_at_signal(frame):
            raise steps.pop(0)[1]

    handler = signal.signal(signal.SIGALRM, check)
    timer = signal.setitimer(signal.ITIMER_REAL, steps[0][0], 0.05)
    try:
        yield
    except HardTimeLimit as error:
        raise timed_out(f"{job} exceeded its time limit.") from error
    finally:
        signal.setitimer(signal.ITIMER_REAL, *timer)
        signal.signal(signal.SIGALRM, handler)
