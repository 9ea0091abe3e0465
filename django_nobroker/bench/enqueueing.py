"""Enqueue throughput, single and batched, compared with a bare INSERT."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from ..queue import Queue
from ..tasks import SUPPORTED
from .bare import bare
from .chores import PAYLOAD, QUEUE
from .scene import Scene

Figures = dict[str, dict[str, float]]
VALUE = {"to": 1}
# The variants alternate for N turns.
TURNS = 10


def enqueue(scene: Scene, *, jobs: int) -> Figures:
    """Measure enqueueing payloads and tasks, one commit per job."""
    queue, limit = Queue(QUEUE), bare(scene.connection, QUEUE)
    ways: dict[str, Callable[[], object]] = {
        "ours": lambda: queue.enqueue(VALUE),
        "bare": lambda: limit.insert(PAYLOAD),
    }
    if SUPPORTED:
        from .tasks import nothing

        ways["task"] = nothing.enqueue
    return _side_by_side(ways, max(jobs // TURNS, 1), 1)


def enqueue_many(scene: Scene, *, jobs: int, batch: int) -> Figures:
    """Measure enqueueing `batch` jobs per call."""
    queue, limit = Queue(QUEUE), bare(scene.connection, QUEUE)
    batch = min(jobs, batch)
    values, texts = [VALUE] * batch, [PAYLOAD] * batch
    calls = max(jobs // batch // TURNS, 1)
    ways: dict[str, Callable[[], object]] = {
        "ours": lambda: queue.enqueue_many(values),
        "bare": lambda: limit.insert_many(texts),
    }
    return _side_by_side(ways, calls, batch)


def _side_by_side(ways: Mapping[str, Callable[[], object]], calls: int, jobs: int) -> Figures:
    """Time the variants in alternating turns of `calls` calls; a call writes `jobs` jobs."""
    seconds = dict.fromkeys(ways, 0.0)
    for call in ways.values():
        call()  # warm up compiled and prepared statements
    for _ in range(TURNS):
        for name, call in ways.items():
            began = time.perf_counter()
            for _ in range(calls):
                call()
            seconds[name] += time.perf_counter() - began
    total = TURNS * calls * jobs
    return {name: rate(total, took) for name, took in seconds.items()}


def rate(jobs: int, seconds: float) -> dict[str, float]:
    """Return the job count, the duration and the jobs per second."""
    return {"jobs": jobs, "seconds": round(seconds, 4), "rate": round(jobs / seconds, 1)}
