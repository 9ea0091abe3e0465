"""The health check: whether jobs are actually running.

It judges outcomes (see `stalls`), so it also reports failures whose cause it does not know.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from django.db import Error, connections
from django.utils.connection import ConnectionDoesNotExist
from django.utils.translation import gettext as _

from .. import conf
from ..clock import Now
from ..exceptions import DatabaseNotReady
from ..models import FORMAT_VERSION, QueueControl, Schedule, WorkerProcess
from ..sql import formats
from ..tasks.databases import job_databases
from . import gates, schedules, stalls, stats

# A message names at most this many queues.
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
    # Whether it counts as up; see `stats.is_gone`.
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
    # Periodic jobs that are overdue.
    late: list[str] = field(default_factory=list)
    # Queues with due jobs in which nothing has started or finished for MAX_WAIT.
    stalled: list[str] = field(default_factory=list)
    # Queues with expired leases that no worker has recovered.
    expired: list[str] = field(default_factory=list)
    # Periodic jobs that keep being skipped.
    skipping: list[str] = field(default_factory=list)
    # The ids of dead jobs that blocked jobs wait for.
    blocking: list[int] = field(default_factory=list)
    # Queues with blocked jobs that no worker admits.
    unadmitted: list[str] = field(default_factory=list)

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


def check_all() -> Health:
    """Check the main job database, and add the problems of those that TASKS names."""
    main, *others = map(check, job_databases())
    for other in others:
        main.problems += [f"[{other.database}] {problem}" for problem in other.problems]
    return main


def check(alias: str) -> Health:
    """Check the database and the workers. Errors are returned in `problems`, not raised."""
    health = Health(alias)
    try:
        health.format = formats.version(alias)
        if health.can_enqueue:
            _check_cache(health)
            _check_workers(health)
            _check_queues(health)
            _check_schedules(health)
            _check_periodic_setting(health)
            _check_environment(health)
        else:
            health.problems.append(
                f"The job tables have format {health.format}, but this release requires "
                f"{FORMAT_VERSION}. Run the release that migrated them."
            )
    except (DatabaseNotReady, ConnectionDoesNotExist) as error:
        health.problems.append(str(error))
    except Error as error:
        health.problems.append(f"The database {alias!r} cannot be used: {str(error).strip()}")
    return health


def problems_in(
    alias: str, queues: Sequence[stats.QueueOverview], *, periodic: bool = False
) -> list[str]:
    """Return the problems of these queues (and of `periodic` jobs), for the admin.

    Unlike `check`, this reuses the overview's data, so it is cheap enough for live pages.
    """
    if guard := formats.guard(alias):
        return [guard]
    active = [queue for queue in queues if queue.control is None]
    heads = stalls.heads_of(alias, (queue.waiting for queue in active))
    progress = ((one.queue, step.begins) for one in active for step in one.hour if step.done)
    running = {queue.queue for queue in active if queue.leased}
    expired = running and running.intersection(stalls.with_expired_leases(alias))
    health = Health(alias)
    # The overview already has a note for each unserved queue.
    _report_stalls(health, stalls.Stalls(stalls.stalled(alias, heads, progress), set(), expired))
    if any(queue.waiting.blocked for queue in active) and any(queue.dead for queue in queues):
        _check_dead_blockers(health)
    if periodic:
        _check_schedules(health)
    return health.problems


def periodic_problems(alias: str) -> list[str]:
    """Return the problems of periodic jobs, for the admin."""
    health = Health(alias)
    _check_workers(health)
    _check_schedules(health)
    _check_periodic_setting(health)
    return health.problems


def _check_cache(health: Health) -> None:
    """Detect any ORM cache, by whether a repeated query reaches the database."""
    executed = []

    def record(execute: Any, sql: str, *args: Any) -> Any:
        executed.append(sql)
        return execute(sql, *args)

    with connections[health.database].execute_wrapper(record):
        for _attempt in range(2):
            list(Schedule.objects.using(health.database).filter(name=""))
    # The cache may itself be in this database.
    if sum(Schedule._meta.db_table in sql for sql in executed) < 2:
        health.problems.append(
            _(
                "An ORM cache is caching queries on the job tables, so periodic jobs may not run "
                "and results may be stale. Exclude the app 'nobroker' from that cache."
            )
        )


def _check_workers(health: Health) -> None:
    workers: Any = WorkerProcess.objects.using(health.database).annotate(now=Now())
    health.workers = [
        WorkerHealth(
            identity=worker.identity,
            name=worker.name,
            queues=worker.queues,
            running=worker.running,
            concurrency=worker.concurrency,
            heartbeat_seconds=round(stats.silence(worker, worker.now), 1),
            up=not stats.is_gone(worker, worker.now),
        )
        for worker in workers.order_by("started_at", "identity")
    ]


def _check_queues(health: Health) -> None:
    alias = health.database
    waiting = stats.waiting(alias)
    due = [(jobs.seconds, queue) for queue, jobs in waiting.items() if jobs.seconds is not None]
    if due:
        seconds, queue = max(due)
        health.oldest_due = {"queue": queue, "seconds": round(seconds, 1)}
    served = stats.served_now(alias)
    health.unserved = sorted(
        queue for queue in waiting if not any(stats.serves(names, queue) for names in served)
    )
    found = stalls.find(alias, waiting, served)
    _report_stalls(health, found)
    if blocked := {queue for queue, jobs in waiting.items() if jobs.blocked}:
        paused = QueueControl.objects.using(alias).values_list("queue", flat=True)
        if active := blocked.difference(paused):
            _check_dead_blockers(health)
            _check_admission(health, active)


def _check_dead_blockers(health: Health) -> None:
    health.blocking = gates.dead_blockers(health.database)
    _report(
        health,
        [str(pk) for pk in health.blocking],
        _("Blocked jobs are waiting for dead jobs: %s. Retry or discard the dead jobs."),
    )


def _check_admission(health: Health, blocked: Collection[str]) -> None:
    health.unadmitted = sorted(blocked) if gates.is_admission_overdue(health.database) else []
    _report(
        health,
        health.unadmitted,
        _(
            "No worker is unblocking jobs in %s. Start an up-to-date worker "
            "with manage.py nobroker_work."
        ),
    )


def _report_stalls(health: Health, found: stalls.Stalls) -> None:
    health.stalled, health.expired = sorted(found.stalled), sorted(found.expired)
    over_http = set(filter(conf.current().has_http_workers, found.unserved))
    _report(health, over_http, _("No HTTP worker serves %s, where jobs are due. Start one."))
    _report(
        health,
        found.unserved - over_http,
        _("No worker serves %s, where jobs are due. Start one with manage.py nobroker_work."),
    )
    _report(
        health,
        [f"{name} (job {found.stalled[name]})" for name in found.stalled.keys() - found.unserved],
        _(
            "Jobs are due in %s, but none has started or finished within MAX_WAIT. To see why, "
            "open the job in the admin or run manage.py nobroker show with its ID."
        ),
    )
    _report(
        health,
        found.expired,
        _(
            "Jobs in %s have expired leases that have not been recovered. Start a worker, or run "
            "manage.py nobroker recover."
        ),
    )


def _check_schedules(health: Health) -> None:
    alias = health.database
    health.late, health.skipping = schedules.late_and_skipping(alias)
    _report(
        health,
        health.late,
        _("Periodic jobs are late: %s. Start a worker, or check the logs of running workers."),
    )
    _report(
        health,
        health.skipping,
        _(
            "Periodic jobs keep being skipped because their last job is unfinished: %s. Inspect "
            "that job, or cancel it."
        ),
    )
    if schedules.has_conflict(alias):
        health.problems.append(
            _(
                "Workers have different PERIODIC settings, and only the newest applies. Give all "
                "workers of this database the same PERIODIC."
            )
        )


def _check_periodic_setting(health: Health) -> None:
    alias = health.database
    # With workers running, a missing entry only means that this process was deployed first.
    # HTTP workers do not enqueue periodic jobs.
    running = [worker.identity for worker in health.workers if worker.up]
    if all(identity.startswith(WorkerProcess.HTTP) for identity in running):
        _report(
            health,
            [one.name for one in schedules.pending(alias)],
            _("Periodic jobs are not scheduled yet: %s. Start a worker for this database."),
        )


def _check_environment(health: Health) -> None:
    health.environment = " and ".join(formats.owners(health.database)) or None
    if guard := formats.guard(health.database):
        # The cause of all other problems.
        health.problems = [guard]


def _report(health: Health, names: Collection[str], message: str) -> None:
    """Add a problem if there are any `names`, which replace %s in the message."""
    listed = ", ".join(sorted(names)[:MOST_NAMED])
    if (more := len(names) - MOST_NAMED) > 0:
        listed = _("%(names)s and %(count)d more") % {"names": listed, "count": more}
    if names:
        health.problems.append(message % listed)
