"""Queue, task and worker metrics from the database, in the Prometheus text format.

Any process can answer, and all give the same numbers. The counters are in `Total` and `TaskTotal`,
where nothing is deleted, so they never fall.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain
from typing import Any

from django.db.models import Sum

from .. import sql
from ..models import Schedule, State, TaskTotal, Total, WorkerProcess
from ..sql import table_version
from ..values.task_counts import SUMS
from . import schedules
from .health import Depth, Facts, stalls
from .health.jobs import dead_blockers
from .health.queues import expired_leases, unadmitted
from .statistics import stats

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
# Count up to N waiting jobs per queue and priority, so that a scrape stays fast with a large
# backlog.
MOST = 10_000
# Up to this many queues have series of their own; the rest are summed up as OTHERS.
MOST_QUEUES = 500
# Cannot collide with a valid queue name. Queue names need no escaping in labels.
OTHERS = "(others)"
# For the names of tasks, which may contain anything.
ESCAPES = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
# The columns of Total, with the name of each counter and what it counts.
COUNTERS = {
    "done": ("nobroker_jobs_done_total", "Jobs that succeeded."),
    "failed": ("nobroker_attempts_failed_total", "Attempts that failed, or whose lease expired."),
    "dead": ("nobroker_jobs_dead_total", "Jobs that became dead letters."),
    "wait_seconds": (
        "nobroker_wait_seconds_total",
        "Total time that due jobs waited to start, including failed attempts.",
    ),
    "run_seconds": (
        "nobroker_run_seconds_total",
        "Total time spent in handlers, including failed attempts.",
    ),
}

# (formatted labels, value)
Sample = tuple[str, float]


def text(alias: str) -> str:
    """Return all metrics. Their cost does not grow with the number of finished jobs."""
    facts = Facts(alias, MOST, Depth.PROBE)
    waiting = facts.waiting
    states = {
        "ready": {queue: jobs.due for queue, jobs in waiting.items()},
        "delayed": {queue: jobs.delayed for queue, jobs in waiting.items()},
        "blocked": {queue: jobs.blocked for queue, jobs in waiting.items()},
        "leased": {queue: one["leased"] for queue, one in facts.leases.items()},
        "dead": sql.by_queue(alias, State.DEAD),
    }
    totals = _totals(alias)
    scheduled = Schedule.objects.using(alias).values_list("queue", flat=True).distinct()
    queues = _with_series(totals, [*states.values(), facts.controls, scheduled])
    return "".join(
        [
            _family(
                "nobroker_jobs",
                "gauge",
                f"Jobs that are not done. Up to {MOST} are counted per queue and priority.",
                (
                    (f'{labels},state="{state}"', count)
                    for state, counts in states.items()
                    for labels, count in _samples(counts, queues)
                ),
            ),
            *_queue_gauges(facts, queues),
            *_workers(alias),
            *_project_gauges(facts),
            *_counters(totals, queues),
            *_task_counters(alias),
        ]
    )


def _queue_gauges(facts: Facts, queues: list[str]) -> Iterable[str]:
    presence, waiting = facts.presence, facts.waiting
    absent = stalls.without_worker(presence, facts.heads)
    gauges: dict[str, tuple[str, Mapping[str, float]]] = {
        "nobroker_oldest_due_seconds": (
            "How long the oldest due job has been waiting; 0 if none is due.",
            {queue: max(jobs.seconds or 0.0, 0.0) for queue, jobs in waiting.items()},
        ),
        "nobroker_queue_paused": ("1 if the queue is paused.", dict.fromkeys(facts.controls, 1)),
        "nobroker_queue_workers": (
            "Running workers that serve the queue.",
            {queue: presence.count(queue) for queue in queues},
        ),
        "nobroker_queue_unserved": (
            "1 if jobs are due and no worker has served the queue for WORKER_GRACE.",
            {queue: 1 for queue, is_overdue in absent.items() if is_overdue},
        ),
        "nobroker_queue_stalled": (
            "1 if jobs are due and none has started, progressed or finished for MAX_WAIT.",
            dict.fromkeys(facts.stalled, 1),
        ),
        "nobroker_queue_lease_expired": (
            "1 if the queue has an expired lease that no worker has recovered.",
            {one.queue: 1 for one in expired_leases(facts)},
        ),
    }
    for name, (description, values) in gauges.items():
        yield _family(name, "gauge", description, _samples(values, queues, max))


def _project_gauges(facts: Facts) -> Iterable[str]:
    alias = facts.alias
    late, skipping = schedules.late_and_skipping(facts.presence)
    gauges = {
        "nobroker_periodic_late": ("Periodic jobs that are overdue.", len(late)),
        "nobroker_periodic_skipping": (
            "Periodic jobs that keep being skipped because their last job is unfinished.",
            len(skipping),
        ),
        "nobroker_periodic_conflict": (
            "1 if workers have different PERIODIC settings.",
            int(schedules.has_conflict(alias)),
        ),
        "nobroker_blocked_stuck": (
            "1 if blocked jobs wait for a dead or hung job, or no worker admits them.",
            int(any(chain(dead_blockers(facts), facts.hung.holders, unadmitted(facts)))),
        ),
        "nobroker_other_environment": (
            "1 if the database belongs to another ENVIRONMENT, so no jobs run.",
            int(table_version.guard(alias) is not None),
        ),
    }
    for name, (description, value) in gauges.items():
        yield _family(name, "gauge", description, [("", value)])


def _counters(totals: Mapping[str, Mapping[str, Any]], queues: list[str]) -> Iterable[str]:
    for column, (name, description) in COUNTERS.items():
        values = {queue: row[column] for queue, row in totals.items()}
        yield _family(name, "counter", description, _samples(values, queues))


def _task_counters(alias: str) -> Iterable[str]:
    totals = TaskTotal.objects.using(alias).order_by("name")
    labelled = [(f'task="{one.name.translate(ESCAPES)}"', one) for one in totals]
    for column in SUMS:
        name, description = COUNTERS[column]
        samples = [(labels, getattr(one, column)) for labels, one in labelled]
        yield _family(name.replace("nobroker_", "nobroker_task_"), "counter", description, samples)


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
    queues = dict.fromkeys([*totals, *stats.configured_queues(), *known])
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
        "Running workers, and workers whose heartbeat stopped recently.",
        (('state="up"', len(up)), ('state="gone"', gone)),
    )
    yield _family(
        "nobroker_slots",
        "gauge",
        "Total concurrency of the running workers, and how much of it is in use.",
        (
            ('state="all"', sum(concurrency for concurrency, _ in up)),
            ('state="busy"', sum(running for _, running in up)),
        ),
    )


def _family(name: str, kind: str, description: str, samples: Iterable[Sample]) -> str:
    lines = [f"# HELP {name} {description}", f"# TYPE {name} {kind}"]
    lines += [f"{name}{{{labels}}} {value}" for labels, value in samples]
    return "\n".join([*lines, ""])
