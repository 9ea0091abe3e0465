"""Time limits. Celery enforces them with signals, which only the main thread can receive."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded

from ..models import Job
from .app import get_app, get_task, setting

# Seconds that a task without a hard time limit may run beyond its soft one.
CLEANUP_TIME = 5.0


class HardTimeLimit(BaseException):
    """Ends a task. Not an Exception, so that neither the task nor the tracer handles it."""


def of(job: Job) -> tuple[float | None, float | None]:
    """Return the hard and the soft time limit of a job, in seconds."""
    task = get_task(job.task)
    hard, soft = job.system_metadata.get("time_limits", (None, None))
    hard = float(hard or task.time_limit or setting(get_app(), "task_time_limit") or 0)
    soft = float(soft or task.soft_time_limit or setting(get_app(), "task_soft_time_limit") or 0)
    return hard or (soft + CLEANUP_TIME if soft else None), soft or None


def call(function: Callable[[], Any], hard: float | None, soft: float | None) -> Any:
    """Call a function, and raise an exception in it at each limit, once it runs Python code."""
    if hard is None:
        return function()
    steps = [(hard, HardTimeLimit)]
    if soft and soft < hard:
        steps = [(soft, SoftTimeLimitExceeded), (hard - soft, HardTimeLimit)]
    thread, lock, ended = ctypes.c_ulong(threading.get_ident()), threading.Lock(), threading.Event()
    running = True

    def watch() -> None:
        for seconds, error in steps:
            ended.wait(seconds)
            with lock:
                if running:
                    ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(error))

    try:
        threading.Thread(target=watch, daemon=True).start()
        return function()
    finally:
        # An assignment cannot be interrupted, unlike a call or a context manager's exit. The lock
        # makes an exception that is already on its way arrive here, and not in the next job.
        running = False
        with lock:
            ended.set()
