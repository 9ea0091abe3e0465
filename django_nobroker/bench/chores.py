"""The handlers that are measured, and the jobs in the table for them."""

from __future__ import annotations

import itertools
import time
from typing import Any

from django.db import connections

from ..clock import Ahead, Now
from ..models import Job
from ..policies import policy
from ..tasks import calls
from ..worker.stop_conditions import MEBIBYTE, resident_bytes
from . import effects
from .filling import fill

QUEUE = "bench"
YEAR = 365 * 86400.0
PAYLOAD = '{"to": 1}'

_PLAIN = {"queue": QUEUE, "payload_text": PAYLOAD}
# The columns of each kind of job that a table is filled with.
KINDS: dict[str, dict[str, Any]] = {
    "plain": _PLAIN,
    # Enough attempts to survive every kill.
    "lasting": {**_PLAIN, "max_attempts": 1000},
    "task": {
        "queue": QUEUE,
        "task": "django_nobroker.bench.tasks.nothing",
        "backend": "default",
        "payload_text": calls.stored(calls.Call()),
    },
    # Higher priority than the measured jobs, but not due.
    "future": {**_PLAIN, "priority": 10, "available_at": Ahead(YEAR)},
    "done": {**_PLAIN, "state": "done", "attempts": 1, "fence": 2, "finished_at": Now()},
    "dead": {
        **_PLAIN,
        "state": "dead",
        "attempts": 5,
        "fence": 10,
        "finished_at": Now(),
        "error_class": "RuntimeError",
        "last_error": "RuntimeError: the printer is on fire",
    },
    # Due as well, but behind the jobs that are measured.
    "beneath": {**_PLAIN, "priority": -10},
}


def add(connection: Any, kind: str, count: int) -> None:
    """Insert `count` jobs of a kind."""
    fill(connection, KINDS[kind], count)


def nothing(job: Job) -> None:
    """Do nothing."""


@policy(atomic=True)
def nothing_atomic(job: Job) -> None:
    """Do nothing, in the same transaction as the ack."""


def leave_effect(job: Job) -> None:
    """Write a row that says that the job has run."""
    effects.add(connections[str(job._state.db)], job.id)


class MemoryProbe:
    """A handler that samples resident memory at jobs number `first` and `last`."""

    def __init__(self, first: int, last: int) -> None:
        self._count = itertools.count(1)
        self._marks = {first, last}
        self.mebibytes: dict[int, float] = {}

    def __call__(self, job: Job) -> None:
        number = next(self._count)
        if number in self._marks:
            self.mebibytes[number] = round(resident_bytes() / MEBIBYTE, 2)


class Clock:
    """A handler that records each job's start on the system-wide monotonic clock."""

    def __init__(self) -> None:
        self.began: dict[int, float] = {}

    def __call__(self, job: Job) -> None:
        now = time.monotonic()
        self.began[job.payload] = now
