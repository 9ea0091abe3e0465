"""Drain throughput: how fast a worker, or bare SQL, finishes N jobs.

Both are timed by the database's clock, from the first lease to the last acknowledgement.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Max, Min

from ..models import Job, State
from ..worker import Worker, WorkerOptions
from .bare import bare
from .chores import QUEUE, MemoryProbe, add, nothing, nothing_atomic
from .enqueueing import Figures, rate
from .errors import Broken
from .plan import CONCURRENCY
from .scene import Scene

BARE_BATCH = 100
# The worker's idle timeout in seconds, in case jobs are missing.
TIMEOUT = 30.0
# Name -> (kind of job, handler).
HANDLERS: dict[str, tuple[str, Any]] = {
    "plain": ("plain", nothing),
    "task": ("task", nothing),
    "atomic": ("plain", nothing_atomic),
}


def drain(
    scene: Scene,
    *,
    part: str,
    jobs: int,
    handler: str = "plain",
    beside: str | None = None,
    rows: int = 0,
    snapshot: bool = False,
) -> Figures:
    """Measure a worker with no-op jobs, perhaps among `rows` jobs of the kind `beside`.

    With `snapshot`, another connection holds a snapshot open meanwhile.
    """
    if beside is not None:
        add(scene.connection, beside, rows)
    kind, function = HANDLERS[handler]
    add(scene.connection, kind, jobs)
    other = scene.connection.copy()
    try:
        if snapshot:
            bare(other, QUEUE).hold_snapshot()
        work(jobs, function)
    finally:
        other.close()
    return {part: timed(scene, jobs)}


def drain_bare(scene: Scene, *, jobs: int) -> Figures:
    """Measure the baseline: claim and ack batches of 100 until none is left."""
    add(scene.connection, "plain", jobs)
    limit = bare(scene.connection, QUEUE)
    while ids := limit.claim(BARE_BATCH):
        limit.ack(ids)
    return {"bare": timed(scene, jobs)}


def memory(scene: Scene, *, jobs: int) -> Figures:
    """Measure a worker's memory after a tenth of the jobs and at the end of all."""
    first = max(jobs // 10, 1)
    probe = MemoryProbe(first, jobs)
    add(scene.connection, "plain", jobs)
    work(jobs, probe)
    timed(scene, jobs)
    return {
        "tenth": {"jobs": first, "mib": probe.mebibytes[first]},
        "end": {"jobs": jobs, "mib": probe.mebibytes[jobs]},
    }


def work(jobs: int, handler: Any) -> None:
    """Run a worker until it has processed `jobs` jobs."""
    options = WorkerOptions.checked(
        queues=[QUEUE],
        concurrency=CONCURRENCY,
        max_jobs=jobs,
        idle_timeout=TIMEOUT,
        handle_signals=False,
    )
    Worker.serving(options, handler).run()


def timed(scene: Scene, jobs: int) -> dict[str, float]:
    """Return the figures of jobs that have just been done; raise Broken if some were not."""
    # Filler rows have no started_at.
    ran = Job.objects.using(scene.alias).filter(started_at__isnull=False)
    done = ran.filter(state=State.DONE).count()
    if done != jobs:
        raise Broken(f"Only {done} of {jobs} jobs finished.")
    took = ran.aggregate(first=Min("started_at"), last=Max("finished_at"))
    # SQLite's clock has millisecond resolution.
    return rate(jobs, max((took["last"] - took["first"]).total_seconds(), 0.001))
