"""Latency from the commit of a job to its start on an idle worker.

The commits are those of another process. Both read the monotonic clock, which the processes of
a machine share.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable

from django.db import transaction

from ..queue import Queue
from .bare import bare
from .chores import QUEUE, Clock
from .drains import work
from .enqueueing import Figures
from .errors import Broken
from .scene import Scene

# Range of seconds between commits: random, so that they do not synchronize with the worker's polls.
GAPS = (0.01, 0.1)
BARE_GAPS = (0.005, 0.02)
# Seconds before the first commit, to let the consumer become idle.
REST = 0.5
# Give up after N seconds without a job.
TIMEOUT = 30.0


def latency(scene: Scene, *, jobs: int) -> Figures:
    """Measure a worker, then a busy-polling connection."""
    return {
        "ours": _measured(scene, jobs, GAPS, _by_worker),
        "bare": _measured(scene, jobs, BARE_GAPS, _by_polling),
    }


def produce(scene: Scene, *, jobs: int, gaps: tuple[float, float]) -> list[float]:
    """Enqueue jobs numbered from 0, each in a commit of its own; return when each was committed."""
    committed: list[float] = []
    queue = Queue(QUEUE)
    time.sleep(REST)
    for number in range(jobs):
        with transaction.atomic(using=scene.alias):
            # Before the queue's own hook, which may wake the worker.
            transaction.on_commit(lambda: committed.append(time.monotonic()), using=scene.alias)
            queue.enqueue(number)
        time.sleep(random.uniform(*gaps))
    return committed


def _measured(
    scene: Scene,
    jobs: int,
    gaps: tuple[float, float],
    watch: Callable[[Scene, int], dict[int, float]],
) -> dict[str, float]:
    producer = scene.start("produce", jobs=jobs, gaps=gaps)
    try:
        began = watch(scene, jobs)
        committed = producer.answer()["found"]
    finally:
        producer.kill()
    # A row may be visible before COMMIT returns: count that as no wait.
    waits = [max(0.0, 1000 * (began[number] - at)) for number, at in enumerate(committed)]
    return {
        "jobs": jobs,
        "p50": round(percentile(waits, 0.50), 3),
        "p95": round(percentile(waits, 0.95), 3),
    }


def _by_worker(scene: Scene, jobs: int) -> dict[int, float]:
    clock = Clock()
    work(jobs, clock)
    return clock.began


def _by_polling(scene: Scene, jobs: int) -> dict[int, float]:
    limit = bare(scene.connection, QUEUE)
    began: dict[int, float] = {}
    until = time.monotonic() + TIMEOUT
    while len(began) < jobs:
        found = limit.look()
        now = time.monotonic()
        if found is not None:
            began[int(found[1])] = now
            limit.ack([found[0]])
            until = now + TIMEOUT
        elif now > until:
            raise Broken(f"Only {len(began)} of {jobs} jobs started.")
    return began


def percentile(values: list[float], part: float) -> float:
    """Return the nearest-rank percentile; `part` is from 0 to 1."""
    return sorted(values)[math.ceil(part * len(values)) - 1]
