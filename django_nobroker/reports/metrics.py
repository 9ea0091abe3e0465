"""Queue and worker metrics from the database, in the Prometheus text format.

Any process can answer, and all give the same numbers. The counters are in `Total`, where nothing is
deleted, so they never fall.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from django.db.models import Sum

from .. import formats, sql
from ..conf import current
from ..models import QueueControl, State, Total, WorkerProcess
from . import schedules, stats

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
# Count up to N waiting jobs per queue and priority, so that a scrape stays fast with a large
# backlog.
MOST = 10_000
# Up to this many queues have series of their own; the rest are summed up as OTHERS.
MOST_QUEUES = 500
# Cannot collide with a valid queue name. Queue names need no escaping in labels.
OTHERS = "(others)"
# The columns of Total, with the name of each counter and what it counts.
COUNTERS = {
    "done": ("nobroker_jobs_done_total", "Jobs that workers have done."),
    "failed": ("nobroker_attempts_failed_total", "Attempts that failed, or whose lease expired."),
    "dead": ("nobroker_jobs_dead_total", "Jobs that workers have given up as dead letters."),
    "wait_seconds": (
        "nobroker_wait_seconds_total",
        "Time from due to leased, summed over jobs done and attempts failed.",
    ),
    "run_seconds": (
        "nobroker_run_seconds_total",
        "Time in handlers, summed over jobs done and attempts failed.",
    ),
}

# (formatted labels, value)
Sample = tuple[str, float]


def text(alias: str) -> str:
    """Return all metrics. It takes a few queries, and none of them reads jobs that are done."""
    waiting = stats.waiting(alias, MOST)
    states = {
        "ready": {queue: jobs.due for queue, jobs in waiting.items()},
        "delayed": {queue: jobs.delayed for queue, jobs in waiting.items()},
        "leased": sql.by_queue(alias, State.LEASED),
        "dead": sql.by_queue(alias, State.DEAD),
    }
    paused = dict.fromkeys(QueueControl.objects.using(alias).values_list("queue", flat=True), 1)
    totals = _totals(alias)
    queues = _with_series(totals, [*states.values(), paused])
    oldest = {queue: max(jobs.seconds or 0.0, 0.0) for queue, jobs in waiting.items()}
    served = stats.served_now(alias)
    workers = {queue: sum(stats.serves(names, queue) for names in served) for queue in queues}
    return "".join(
        [
            _family(
                "nobroker_jobs",
                "gauge",
                f"Jobs that are not done. Up to {MOST} are counted in each priority of a queue.",
                (
                    (f'{labels},state="{state}"', count)
                    for state, counts in states.items()
                    for labels, count in _samples(counts, queues)
                ),
            ),
            _family(
                "nobroker_oldest_due_seconds",
                "gauge",
                "For how long the oldest due job has been waiting; 0 if none is due.",
                _samples(oldest, queues, max),
            ),
            _family(
                "nobroker_queue_paused",
                "gauge",
                "1 if the queue is paused.",
                _samples(paused, queues, max),
            ),
            _family(
                "nobroker_queue_workers",
                "gauge",
                "Workers that are up and serve the queue.",
                _samples(workers, queues),
            ),
            *_workers(alias),
            _family(
                "nobroker_periodic_late",
                "gauge",
                "Periodic jobs whose time has come, and that no worker has enqueued.",
                [("", len(schedules.late(alias)))],
            ),
            _family(
                "nobroker_other_environment",
                "gauge",
                "1 if the database belongs to another ENVIRONMENT: workers run nothing.",
                [("", int(formats.guard(alias) is not None))],
            ),
            *(
                _family(
                    name,
                    "counter",
                    told,
                    _samples({queue: row[column] for queue, row in totals.items()}, queues),
                )
                for column, (name, told) in COUNTERS.items()
            ),
        ]
    )


def _totals(alias: str) -> dict[str, Mapping[str, Any]]:
    """Return the counts of the first MOST_QUEUES queues that did anything, and of the others."""
    rows = Total.objects.using(alias)
    first = list(rows.order_by("pk").values("pk", "queue", *COUNTERS)[:MOST_QUEUES])
    found: dict[str, Mapping[str, Any]] = {row["queue"]: row for row in first}
    if len(first) == MOST_QUEUES:
        others = rows.filter(pk__gt=first[-1]["pk"])
        found[OTHERS] = others.aggregate(**{name: Sum(name, default=0) for name in COUNTERS})
    return found


def _with_series(totals: Iterable[str], found: Iterable[Iterable[str]]) -> list[str]:
    """Return the queues that have series of their own.

    Queues in `totals` come first: moving one into or out of OTHERS would make a counter decrease.
    The rest start with counters of 0, so that alerts see their first increase.
    """
    known = sorted({queue for queues in found for queue in queues})
    queues = dict.fromkeys([*totals, *current().queues, *known])
    queues.pop(OTHERS, None)
    return list(queues)[:MOST_QUEUES]


def _samples(
    values: Mapping[str, float],
    queues: Collection[str],
    join: Callable[[Iterable[float]], float] = sum,
) -> Iterable[Sample]:
    """Return a sample for each of these queues, and one for all others that have a value."""
    for queue in queues:
        yield f'queue="{queue}"', values.get(queue, 0)
    if others := [values[queue] for queue in values.keys() - set(queues)]:
        yield f'queue="{OTHERS}"', join(others)


def _workers(alias: str) -> Iterable[str]:
    workers = WorkerProcess.objects.using(alias)
    up = list(workers.up().values_list("concurrency", "running"))
    gone = max(workers.count() - len(up), 0)
    yield _family(
        "nobroker_workers",
        "gauge",
        "Workers that are up, and those that vanished without signing off and are still listed.",
        (('state="up"', len(up)), ('state="gone"', gone)),
    )
    yield _family(
        "nobroker_slots",
        "gauge",
        "How many jobs the workers that are up can run at a time, and how many they run.",
        (
            ('state="all"', sum(concurrency for concurrency, _ in up)),
            ('state="busy"', sum(running for _, running in up)),
        ),
    )


def _family(name: str, kind: str, told: str, samples: Iterable[Sample]) -> str:
    lines = [f"# HELP {name} {told}", f"# TYPE {name} {kind}"]
    lines += [f"{name}{{{labels}}} {value}" for labels, value in samples]
    return "\n".join([*lines, ""])
