"""The benchmark's measurements, steps and sizes.

A step is one process on one fresh database. Steps that are compared run in the same round, so that
background load affects them equally.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ...tasks import SUPPORTED

CHUNK = 1000
CONCURRENCY = 4
# A short lease and backoff, so that a killed worker's jobs return quickly, even after several
# kills.
KILL_SETTINGS = {"VISIBILITY_TIMEOUT": 1.0, "BACKOFF": {"base": 0.05, "max_delay": 0.1}}


@dataclass(frozen=True, slots=True, kw_only=True)
class Sizes:
    """The number of rounds, and of jobs and rows in each measurement."""

    rounds: int
    # Separate from `rounds`: comparing the slowest drain with the median needs at least two.
    drain_rounds: int
    jobs: int
    rows: int
    snapshot_jobs: int
    memory_jobs: int
    kills: int

    @property
    def single_jobs(self) -> int:
        """Jobs that are enqueued one by one."""
        return max(self.jobs // 10, 10)

    @property
    def atomic_jobs(self) -> int:
        """Jobs in the atomic drain: fewer, because each needs a transaction."""
        return max(self.jobs // 4, 10)

    @property
    def latency_jobs(self) -> int:
        """Jobs whose start is timed."""
        return min(max(self.jobs // 50, 20), 200)

    @property
    def kill_jobs(self) -> int:
        """Jobs to be run by workers that are killed."""
        return min(max(self.jobs // 5, 40), 5000)


FULL = Sizes(
    rounds=3,
    drain_rounds=3,
    jobs=20_000,
    rows=100_000,
    snapshot_jobs=50_000,
    memory_jobs=50_000,
    kills=5,
)
QUICK = Sizes(
    rounds=1,
    drain_rounds=2,
    jobs=3_000,
    rows=20_000,
    snapshot_jobs=5_000,
    memory_jobs=5_000,
    kills=3,
)


@dataclass(frozen=True, slots=True)
class Step:
    """The work of one process: a name in `measurements.WORK`, and its arguments."""

    label: str
    work: str
    given: Mapping[str, Any] = field(default_factory=dict)
    # Extra keys for the NOBROKER setting.
    settings: Mapping[str, Any] = field(default_factory=dict)


def _enqueue(sizes: Sizes) -> list[Step]:
    return [Step("enqueue", "enqueue", {"jobs": sizes.single_jobs})]


def _enqueue_many(sizes: Sizes) -> list[Step]:
    return [Step("enqueue_many", "enqueue_many", {"jobs": sizes.jobs, "batch": CHUNK})]


def _drain(sizes: Sizes) -> list[Step]:
    numbers = {"plain": sizes.jobs, "task": sizes.jobs, "atomic": sizes.atomic_jobs}
    return [
        Step("drain, bare SQL", "drain_bare", {"jobs": sizes.jobs}),
        *(
            Step(f"drain, {name}", "drain", {"part": name, "handler": name, "jobs": jobs})
            for name, jobs in numbers.items()
            if name != "task" or SUPPORTED
        ),
    ]


def _latency(sizes: Sizes) -> list[Step]:
    return [Step("latency", "latency", {"jobs": sizes.latency_jobs})]


def _growth(sizes: Sizes) -> list[Step]:
    return [
        Step("growth, empty table", "drain", {"part": "empty", "jobs": sizes.jobs}),
        *(
            Step(
                f"growth, {kind}",
                "drain",
                {"part": kind, "jobs": sizes.jobs, "beside": kind, "rows": sizes.rows},
            )
            for kind in ("future", "done", "dead", "beneath")
        ),
    ]


def _snapshot(sizes: Sizes) -> list[Step]:
    jobs = sizes.snapshot_jobs
    return [
        Step("no snapshot", "drain", {"part": "free", "jobs": jobs}),
        Step("held snapshot", "drain", {"part": "held", "jobs": jobs, "snapshot": True}),
    ]


def _kill(sizes: Sizes) -> list[Step]:
    given = {"jobs": sizes.kill_jobs, "kills": sizes.kills}
    return [Step("kill -9", "kill", given, KILL_SETTINGS)]


def _memory(sizes: Sizes) -> list[Step]:
    return [Step("memory", "memory", {"jobs": sizes.memory_jobs})]


MEASUREMENTS: dict[str, Callable[[Sizes], list[Step]]] = {
    "enqueue": _enqueue,
    "enqueue_many": _enqueue_many,
    "drain": _drain,
    "latency": _latency,
    "growth": _growth,
    "snapshot": _snapshot,
    "kill": _kill,
    "memory": _memory,
}


def schedule(sizes: Sizes, names: Sequence[str]) -> Iterator[tuple[int, str, Step]]:
    """Yield every step with the number of its round, from 1, and its measurement.

    Even rounds run a measurement's steps in reverse, so that drift over time favours none of them.
    """
    for number in range(1, max(sizes.rounds, sizes.drain_rounds) + 1):
        for name in names:
            steps = MEASUREMENTS[name](sizes)
            if number <= (sizes.drain_rounds if name == "drain" else sizes.rounds):
                for step in steps if number % 2 else reversed(steps):
                    yield number, name, step
