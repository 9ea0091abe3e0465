"""Whether jobs can run: the database, its tables, and workers for every queue that has jobs."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from django.db import Error
from django.utils.connection import ConnectionDoesNotExist

from .. import formats
from ..clock import Now
from ..exceptions import DatabaseNotReady
from ..models import FORMAT_VERSION, QueueControl, WorkerProcess
from . import overview, schedules, stats
from .stats import Hindrance

# A sentence names at most this many queues.
MOST_NAMED = 10


@dataclass(slots=True)
class WorkerHealth:
    """One worker and its last heartbeat."""

    identity: str
    name: str
    queues: str
    running: int
    concurrency: int
    heartbeat_seconds: float
    # Whether it counts as up; see `overview.is_gone`.
    up: bool


@dataclass(slots=True)
class Health:
    """The result of a health check. If the database is down, it has only `problems`."""

    database: str
    problems: list[str] = field(default_factory=list)
    # The version of the tables; None if it is not known.
    format: int | None = None
    # The environment that the database belongs to; None: to any.
    environment: str | None = None
    workers: list[WorkerHealth] = field(default_factory=list)
    # The queue whose first due job has waited longest, and for how many seconds.
    oldest_due: dict[str, Any] | None = None
    # Queues that have jobs but no live worker.
    unserved: list[str] = field(default_factory=list)
    # Periodic jobs whose time has come, and that no worker has enqueued.
    late: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        """Whether there is no problem."""
        return not self.problems

    @property
    def can_enqueue(self) -> bool:
        """Whether this process can enqueue jobs, even if no worker would run them."""
        return self.format == FORMAT_VERSION

    def as_dict(self) -> dict[str, Any]:
        """Return everything for JSON."""
        return {"ok": self.ok, **asdict(self)}


def check(alias: str) -> Health:
    """Check the database and the workers. Errors are returned in `problems`, not raised."""
    health = Health(alias)
    try:
        health.format = formats.version(alias)
        if health.can_enqueue:
            _look_at_workers(health)
            _look_at_queues(health)
            _look_at_schedules(health)
            _look_at_environment(health)
        else:
            health.problems.append(
                f"The job tables are of format {health.format}; this release knows "
                f"{FORMAT_VERSION}. Run the release that migrated them."
            )
    except (DatabaseNotReady, ConnectionDoesNotExist) as error:
        health.problems.append(str(error))
    except Error as error:
        health.problems.append(f"The database {alias!r} cannot be used: {str(error).strip()}")
    return health


def _look_at_workers(health: Health) -> None:
    workers: Any = WorkerProcess.objects.using(health.database).annotate(now=Now())
    health.workers = [
        WorkerHealth(
            identity=worker.identity,
            name=worker.name,
            queues=worker.queues,
            running=worker.running,
            concurrency=worker.concurrency,
            heartbeat_seconds=round(overview.silence(worker, worker.now), 1),
            up=not overview.is_gone(worker, worker.now),
        )
        for worker in workers.order_by("started_at", "identity")
    ]


def _look_at_queues(health: Health) -> None:
    alias = health.database
    waiting = stats.waiting(alias)
    due = [(jobs.seconds, queue) for queue, jobs in waiting.items() if jobs.seconds is not None]
    if due:
        seconds, queue = max(due)
        health.oldest_due = {"queue": queue, "seconds": round(seconds, 1)}
    paused = set(QueueControl.objects.using(alias).values_list("queue", flat=True))
    found = stats.hindrances(alias, waiting, paused)
    health.unserved = sorted(queue for queue in found if Hindrance.UNSERVED in found[queue])
    # Nobody expects a paused queue to be served.
    if missing := [queue for queue in health.unserved if queue not in paused]:
        health.problems.append(
            f"No worker serves {_named(missing)}, where jobs wait: start one with manage.py "
            "nobroker_work."
        )


def _look_at_schedules(health: Health) -> None:
    health.late = schedules.late(health.database)
    if health.late:
        health.problems.append(
            f"Periodic jobs are late: {_named(health.late)}. Any worker enqueues them: start one "
            "with manage.py nobroker_work, or read the log of those that run."
        )


def _look_at_environment(health: Health) -> None:
    health.environment = " and ".join(formats.owners(health.database)) or None
    if guard := formats.guard(health.database):
        # The cause of all other problems.
        health.problems = [guard]


def _named(names: list[str]) -> str:
    more = f" and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
    return f"{', '.join(names[:MOST_NAMED])}{more}"
