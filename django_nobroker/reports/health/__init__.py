"""The health check: whether jobs are actually running.

It judges outcomes (see `stalls`), so it also reports failures whose cause it does not know. A
problem needs somebody to act, and fails the check. A warning may resolve itself, and does not.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from django.db import Error, connections
from django.utils.connection import ConnectionDoesNotExist
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ... import conf, sql
from ...clock import Now
from ...exceptions import DatabaseNotReady
from ...integrations import adapters
from ...models import FORMAT_VERSION, QueueControl, Schedule, WorkerProcess
from ...sql import formats
from ...tasks.databases import job_databases
from .. import figures, gates, schedules
from ..presence import Presence
from ..statistics import stats
from . import hangs, stalls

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
    stopping: bool = False


@dataclass(slots=True)
class Health:
    """The result of a health check. If the database is down, it has only `problems`."""

    database: str
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # The version of the tables; None if it is not known.
    format: int | None = None
    # The environment that the database belongs to, or None if any may use it.
    environment: str | None = None
    workers: list[WorkerHealth] = field(default_factory=list)
    # The queue whose first due job has waited longest, and for how many seconds.
    oldest_due: dict[str, Any] | None = None
    # Queues that have jobs but no live worker.
    unserved: list[str] = field(default_factory=list)
    # Periodic jobs that are overdue.
    late: list[str] = field(default_factory=list)
    # Queues with due jobs in which nothing has started, progressed or finished for MAX_WAIT.
    stalled: list[str] = field(default_factory=list)
    # Queues with expired leases that no worker has recovered.
    expired: list[str] = field(default_factory=list)
    # Periodic jobs that keep being skipped.
    skipping: list[str] = field(default_factory=list)
    # The ids of dead jobs that blocked jobs wait for.
    blocking: list[int] = field(default_factory=list)
    # The IDs of running jobs that hold a key and have made no progress for MAX_WAIT.
    hung: list[int] = field(default_factory=list)
    # Queues in which every recent job has failed.
    failing: list[str] = field(default_factory=list)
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
        """Return the result as a JSON-serializable dictionary."""
        return {"ok": self.ok, **asdict(self)}


def check_all(*, may_import: bool = True) -> Health:
    """Check the main job database, and add the problems of those that TASKS names."""
    main, *others = (check(alias, may_import=may_import) for alias in job_databases())
    for other in others:
        main.problems += [f"[{other.database}] {text}" for text in other.problems]
        main.warnings += [f"[{other.database}] {text}" for text in other.warnings]
    return main


def check(alias: str, *, may_import: bool = True) -> Health:
    """Check the database and the workers. Errors are returned in `problems`, not raised.

    `may_import` allows importing the task of a long job, which can be slow, for its time limit.
    """
    health, presence = Health(alias), Presence(alias)
    try:
        health.format = formats.version(alias)
        if health.can_enqueue:
            _check_cache(health)
            _check_workers(health)
            _check_queues(health, presence)
            _check_long_runs(health, presence, may_import=may_import)
            _check_failures(health)
            _check_schedules(health, presence)
            _check_periodic_setting(health, presence)
            for adapter in adapters.registry.values():
                health.problems += adapter.problems(alias)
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


def of_queues(
    alias: str, queues: Sequence[stats.QueueOverview], *, periodic: bool = False
) -> Health:
    """Return the problems and warnings of these queues (and of `periodic` jobs), for the admin.

    Unlike `check`, this reuses the overview's data, so it is cheap enough for live pages.
    """
    health, presence = Health(alias), Presence(alias)
    if conf.current().environment and (guard := formats.guard(alias)):
        health.problems.append(guard)
        return health
    active = [queue for queue in queues if queue.control is None]
    heads = stalls.heads_of(alias, (queue.waiting for queue in active))
    progress = [(one.queue, step.begins) for one in queues for step in one.hour if step.done]
    running = {queue.queue for queue in active if queue.has_expired}
    expired = running and running.intersection(stalls.with_expired_leases(presence))
    # The overview already has a note for each unserved queue.
    found = stalls.Stalls(stalls.stalled(presence, heads, progress), set(), set(), expired)
    _report_stalls(health, presence, found)
    if any(queue.waiting.blocked for queue in active):
        _check_blockers(health)
        # A queue's own page lists only that queue, but its jobs may wait for any other.
        if not periodic or any(queue.runs_long for queue in queues):
            _check_hangs(health)
    if busy := [queue.queue for queue in queues if queue.runs_long]:
        _check_long_runs(health, presence, busy)
    if failed := [one.queue for one in queues if stalls.may_be_failing(one.hour)]:
        _check_failures(health, failed, progress)
    if periodic:
        _check_schedules(health, presence)
    return health


def periodic_problems(alias: str) -> list[str]:
    """Return the problems and warnings of periodic jobs, for the admin."""
    health, presence = Health(alias), Presence(alias)
    _check_schedules(health, presence)
    _check_periodic_setting(health, presence)
    return health.problems + health.warnings


def has_stuck_jobs(presence: Presence, blocked: Collection[str]) -> bool:
    """Return whether the blocked jobs of these queues need somebody to act."""
    health = Health(presence.alias)
    _check_gates(health, presence, blocked)
    return not health.ok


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
    workers = list(workers.order_by("started_at", "identity"))
    health.workers = [
        WorkerHealth(
            identity=worker.identity,
            name=worker.name,
            queues=worker.queues,
            running=worker.running,
            concurrency=worker.concurrency,
            heartbeat_seconds=round(stats.silence(worker, worker.now), 1),
            up=not stats.is_gone(worker, worker.now),
            stopping=stats.state_of(worker, worker.now) == "stopping",
        )
        for worker in workers
    ]
    _check_connections(health, [one for one in workers if not stats.is_gone(one, one.now)])


def _check_connections(health: Health, workers: Sequence[Any]) -> None:
    remedy = _("Allow more connections, or lower --concurrency or --processes.")
    refused = (WorkerProcess.SHORT, WorkerProcess.STARVED)
    for found, remark, message in (
        (health.problems, WorkerProcess.EXHAUSTED, _("Jobs on %s get no database connection.")),
        (health.warnings, refused, _("The database has refused connections to %s.")),
    ):
        names = [worker.identity for worker in workers if worker.versions.endswith(remark)]
        _report(found, names, f"{message} {remedy}")


def _check_queues(health: Health, presence: Presence) -> None:
    alias = health.database
    waiting = stats.waiting(alias)
    due = [(jobs.seconds, queue) for queue, jobs in waiting.items() if jobs.seconds is not None]
    if due:
        seconds, queue = max(due)
        health.oldest_due = {"queue": queue, "seconds": round(seconds, 1)}
    health.unserved = sorted(queue for queue in waiting if not presence.serves(queue))
    _report_stalls(health, presence, stalls.find(presence, waiting))
    _report(
        health.warnings,
        [queue for _seconds, queue in due if presence.all_are_stopping(queue)],
        _("Every worker of %s is stopping, so due jobs wait until another one starts."),
    )
    if blocked := {queue for queue, jobs in waiting.items() if jobs.blocked}:
        paused = QueueControl.objects.using(alias).values_list("queue", flat=True)
        _check_gates(health, presence, blocked.difference(paused))
    if presence.is_silenced:
        health.warnings.append(
            _("A long transaction holds SQLite's write lock, so no worker can start another job.")
        )


def _check_gates(health: Health, presence: Presence, blocked: Collection[str]) -> None:
    if not blocked:
        return
    _check_blockers(health)
    _check_hangs(health)
    grace = min(map(presence.grace, blocked))
    if not presence.is_silenced and gates.is_admission_overdue(health.database, grace):
        health.unadmitted = sorted(blocked)
    _report(
        health.problems,
        health.unadmitted,
        _(
            "No worker is unblocking jobs in %s. Start an up-to-date worker "
            "with manage.py nobroker_work."
        ),
    )


def _check_blockers(health: Health) -> None:
    health.blocking = gates.dead_blockers(health.database)
    if not health.blocking:
        return
    count = gates.count_behind_dead(health.database, health.blocking)
    message = ngettext(
        "%(count)s blocked job is waiting for %(jobs)s, which died. Retry or skip each dead job.",
        "%(count)s blocked jobs are waiting for %(jobs)s, which died. Retry or skip each dead job.",
        count,
    )
    shown = figures.number(count, or_more=count == gates.MOST_COUNTED)
    health.problems.append(message % {"count": shown, "jobs": _listed(job_names(health.blocking))})


def _check_hangs(health: Health) -> None:
    health.hung, parents = hangs.find(health.database)
    message = _(
        "Other jobs are waiting for %s, which made no progress within MAX_WAIT. Cancel a job "
        "that hangs, and give it a time limit. Let a long job report progress, or raise MAX_WAIT."
    )
    _report(health.problems, job_names(health.hung), message)
    _report(health.warnings, job_names(set(parents).difference(health.hung)), message)


def _check_long_runs(
    health: Health,
    presence: Presence,
    queues: Collection[str] | None = None,
    *,
    may_import: bool = True,
) -> None:
    found = hangs.without_time_limit(presence, may_import=may_import)
    _report(
        health.warnings,
        [
            _("job %(id)s in %(queue)s") % {"id": job.pk, "queue": job.queue}
            for job in found
            if job.pk not in health.hung and (queues is None or job.queue in queues)
        ],
        _(
            "Running for longer than MAX_WAIT without progress: %s. Terminate a job that hangs. "
            "Give a long job a time limit, or let it report progress."
        ),
    )


def _check_failures(
    health: Health, queues: Collection[str] | None = None, done: stalls.Progress | None = None
) -> None:
    found = stalls.failing(health.database, done)
    health.failing = sorted(queue for queue in found if queues is None or queue in queues)
    _report(
        health.warnings,
        [f"{queue} (job {found[queue]})" if found[queue] else queue for queue in health.failing],
        _(
            "The latest jobs in %s have failed. To see the error, open the job in the admin or "
            "run {show} with its ID."
        ).format(show=_show_command(health.database)),
    )


def _report_stalls(health: Health, presence: Presence, found: stalls.Stalls) -> None:
    health.stalled, health.expired = sorted(found.stalled), sorted(found.expired)
    over_http = set(filter(conf.current().has_http_workers, found.unserved))
    problems = health.problems
    _report(problems, over_http, _("No HTTP worker serves %s, where jobs are due. Start one."))
    _report(
        problems,
        found.unserved - over_http,
        _("No worker serves %s, where jobs are due. Start one with manage.py nobroker_work."),
    )
    _report(
        health.warnings,
        found.awaiting,
        _("No worker serves %s, where jobs are due. This becomes a problem after WORKER_GRACE."),
    )
    _report(
        problems,
        [f"{name} (job {found.stalled[name]})" for name in found.stalled.keys() - found.unserved],
        _(
            "Jobs are due in %s, but none has started, progressed or finished within MAX_WAIT. To "
            "see why, open the job in the admin or run {show} with its ID."
        ).format(show=_show_command(health.database)),
    )
    if found.expired and presence.is_silenced:
        message = _(
            "SQLite's write lock has been held for longer than MAX_WAIT while jobs in %s are "
            "running. If an atomic job hangs, restart its worker and give the job a time limit."
        )
    else:
        message = _(
            "Jobs in %s have expired leases that have not been recovered. Start a worker, or run "
            "manage.py nobroker recover."
        )
    _report(problems, found.expired, message)


def _check_schedules(health: Health, presence: Presence) -> None:
    alias = health.database
    health.late, health.skipping = schedules.late_and_skipping(presence)
    _report(
        health.problems,
        health.late,
        _("Periodic jobs are late: %s. Start a worker, or check the logs of running workers."),
    )
    _report(
        health.problems,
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


def _check_periodic_setting(health: Health, presence: Presence) -> None:
    alias = health.database
    # With workers running, a missing entry only means that this process was deployed first.
    if presence.identities or not (names := [one.name for one in schedules.pending(alias)]):
        return
    grace = conf.current().defaults.tolerated_absence
    is_restarting = schedules.was_applied_within(alias, grace) or stalls.has_progress(alias, grace)
    _report(
        health.warnings if is_restarting or presence.is_silenced else health.problems,
        names,
        _("Periodic jobs are not scheduled yet: %s. Start a worker for this database."),
    )


def _check_environment(health: Health) -> None:
    health.environment = " and ".join(formats.owners(health.database)) or None
    if guard := formats.guard(health.database):
        # This causes any other findings, so report it alone.
        health.problems, health.warnings = [guard], []


def _show_command(alias: str) -> str:
    # The same ID is another job in the main database.
    return "manage.py nobroker show" + ("" if alias == sql.database() else f" --database {alias}")


def job_names(ids: Iterable[int]) -> list[str]:
    """Return the IDs as "job 41", which nobody can mistake for a count."""
    return [_("job %s") % pk for pk in ids]


def _report(findings: list[str], names: Collection[str], message: str) -> None:
    """Add a message if there are any `names`, which replace its %s."""
    if names:
        findings.append(message % _listed(names))


def _listed(names: Collection[str]) -> str:
    listed = ", ".join(sorted(names)[:MOST_NAMED])
    if (more := len(names) - MOST_NAMED) > 0:
        listed = _("%(names)s and %(count)d more") % {"names": listed, "count": more}
    return listed
