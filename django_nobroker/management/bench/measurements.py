"""Measurements run in a child process: enqueueing, draining, latency, memory and crashes."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from django.db import transaction
from django.db.models import Max, Min

from ... import sql
from ...models import Job, State
from ...queue import Queue
from ...tasks import SUPPORTED
from ...worker import Worker, WorkerOptions
from .bare import bare
from .children import Child
from .errors import MeasurementFailed
from .plan import CONCURRENCY
from .scene import Scene
from .workload import (
    PAYLOAD,
    QUEUE,
    Clock,
    MemoryProbe,
    add,
    count_runs,
    create_run_table,
    leave_effect,
    nothing,
    nothing_atomic,
)

Figures = dict[str, dict[str, float]]
VALUE = {"to": 1}
# The variants alternate for N turns.
TURNS = 10

BARE_BATCH = 1000
# Give up after this many seconds without a job.
TIMEOUT = 30.0
# Name -> (kind of job, handler).
HANDLERS: dict[str, tuple[str, Any]] = {
    "plain": ("plain", nothing),
    "task": ("task", nothing),
    "atomic": ("plain", nothing_atomic),
}

# Range of seconds between commits: random, so that they do not synchronize with the worker's polls.
GAPS = (0.01, 0.1)
BARE_GAPS = (0.005, 0.02)
# Seconds before the first commit, to let the consumer become idle.
REST = 0.5

# Poll interval and timeout, in seconds, when waiting for a worker's progress.
POLL_INTERVAL = 0.01
STALL_TIMEOUT = 60.0


def enqueue(scene: Scene, *, jobs: int) -> Figures:
    """Measure enqueueing payloads and tasks, one commit per job."""
    queue, baseline = Queue(QUEUE), bare(scene.connection, QUEUE)
    variants: dict[str, Callable[[], object]] = {
        "ours": lambda: queue.enqueue(VALUE),
        "bare": lambda: baseline.insert(PAYLOAD),
    }
    if SUPPORTED:
        from .tasks import nothing

        variants["task"] = nothing.enqueue
    return _side_by_side(variants, max(jobs // TURNS, 1), 1)


def enqueue_many(scene: Scene, *, jobs: int, batch: int) -> Figures:
    """Measure enqueueing `batch` jobs per call."""
    queue, baseline = Queue(QUEUE), bare(scene.connection, QUEUE)
    batch = min(jobs, batch)
    values, texts = [VALUE] * batch, [PAYLOAD] * batch
    calls = max(jobs // batch // TURNS, 1)
    variants: dict[str, Callable[[], object]] = {
        "ours": lambda: queue.enqueue_many(values),
        "bare": lambda: baseline.insert_many(texts),
    }
    return _side_by_side(variants, calls, batch)


def _side_by_side(variants: Mapping[str, Callable[[], object]], calls: int, jobs: int) -> Figures:
    """Time the variants in alternating turns of `calls` calls; a call writes `jobs` jobs."""
    seconds = dict.fromkeys(variants, 0.0)
    for call in variants.values():
        call()  # warm up compiled and prepared statements
    for _ in range(TURNS):
        for name, call in variants.items():
            began = time.perf_counter()
            for _ in range(calls):
                call()
            seconds[name] += time.perf_counter() - began
    total = TURNS * calls * jobs
    return {name: rate(total, took) for name, took in seconds.items()}


def rate(jobs: int, seconds: float) -> dict[str, float]:
    """Return the job count, the duration and the jobs per second."""
    return {"jobs": jobs, "seconds": round(seconds, 4), "rate": round(jobs / seconds, 1)}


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
    """Measure the baseline: claim batches, while a second connection acks those before."""
    add(scene.connection, "plain", jobs)
    baseline = bare(scene.connection, QUEUE)
    batches = iter(lambda: baseline.claim(BARE_BATCH), [])
    if sql.dialect(scene.connection).has_single_writer:
        # A second connection would only sleep on the write lock.
        for ids in batches:
            baseline.ack(ids)
    else:
        with closing(scene.connection.copy()) as other, ThreadPoolExecutor(1) as thread:
            other.inc_thread_sharing()
            # Connecting isn't part of the measurement.
            other.ensure_connection()
            list(thread.map(bare(other, QUEUE).ack, batches))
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
    """Return the figures of a drain; raise MeasurementFailed if jobs are unfinished."""
    # From the first lease to the last ack, by the database's clock.
    # Filler rows have no started_at.
    ran = Job.objects.using(scene.alias).filter(started_at__isnull=False)
    done = ran.filter(state=State.DONE).count()
    if done != jobs:
        raise MeasurementFailed(f"Only {done} of {jobs} jobs finished.")
    took = ran.aggregate(first=Min("started_at"), last=Max("finished_at"))
    # SQLite's clock has millisecond resolution.
    return rate(jobs, max((took["last"] - took["first"]).total_seconds(), 0.001))


def latency(scene: Scene, *, jobs: int) -> Figures:
    """Measure a worker, then a busy-polling connection, from commit to start.

    Another process commits. Both read the monotonic clock, which they share.
    """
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
    baseline = bare(scene.connection, QUEUE)
    began: dict[int, float] = {}
    until = time.monotonic() + TIMEOUT
    while len(began) < jobs:
        found = baseline.look()
        now = time.monotonic()
        if found is not None:
            began[int(found[1])] = now
            baseline.ack([found[0]])
            until = now + TIMEOUT
        elif now > until:
            raise MeasurementFailed(f"Only {len(began)} of {jobs} jobs started.")
    return began


def percentile(values: list[float], part: float) -> float:
    """Return the nearest-rank percentile; `part` is from 0 to 1."""
    return sorted(values)[math.ceil(part * len(values)) - 1]


def kill(scene: Scene, *, jobs: int, kills: int) -> Figures:
    """Kill `kills` busy workers in turn, let another finish, and count the runs."""
    began = time.monotonic()
    create_run_table(scene.connection)
    add(scene.connection, "lasting", jobs)
    for number in range(kills):
        # Kill at a random point in this worker's share of the jobs.
        mark = jobs * (number + random.uniform(0.2, 0.8)) / (kills + 1)
        worker = scene.start("serve")
        try:
            _await_runs(scene, worker, mark)
        finally:
            worker.kill()
    scene.start("serve").answer()
    runs, ran, repeated = count_runs(scene.connection)
    done = Job.objects.using(scene.alias).filter(state=State.DONE).count()
    return {
        "kill": {
            "jobs": jobs,
            "kills": kills,
            "done": done,
            "lost": jobs - min(ran, done),
            "twice": repeated,
            "runs": runs,
            "seconds": round(time.monotonic() - began, 2),
        }
    }


def serve(scene: Scene) -> None:
    """Run a worker until no job is left, those of killed workers included."""
    options = WorkerOptions.checked(
        queues=[QUEUE], concurrency=CONCURRENCY, idle_timeout=0.2, handle_signals=False
    )
    Worker.serving(options, leave_effect).run()


def _await_runs(scene: Scene, worker: Child, mark: float) -> None:
    """Wait until `mark` handlers have run."""
    until = time.monotonic() + STALL_TIMEOUT
    while count_runs(scene.connection)[0] < mark:
        if not worker.is_running():
            worker.answer()  # raises MeasurementFailed if it failed
            return
        if time.monotonic() > until:
            raise MeasurementFailed("A worker stalled after another one was killed.")
        time.sleep(POLL_INTERVAL)


WORK: dict[str, Callable[..., Any]] = {
    work.__name__: work
    for work in (
        drain,
        drain_bare,
        enqueue,
        enqueue_many,
        kill,
        latency,
        memory,
        produce,
        serve,
    )
}
