"""What the health check can find: one entry for each kind, with its level and all its words."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext, ngettext_lazy

from ..formatting import duration
from ..jobs.states import DUE, FAILING, Status

if TYPE_CHECKING:
    from .findings import Finding


class Level(StrEnum):
    """A problem fails the check. Somebody should look at a warning. A note is only a fact."""

    PROBLEM = "problem"
    WARNING = "warning"
    NOTE = "note"


class Target(Enum):
    """Where the link beside a finding's figure leads, if not to the jobs in one state."""

    SUBJECT = auto()
    JOB = auto()
    DEAD_LETTERS = auto()
    FAILED_JOBS = auto()
    EXPIRED_JOBS = auto()


class Remedy(Enum):
    """The buttons of a finding; see `admin.findings.links`."""

    OPEN_JOB = auto()
    OPEN_DEAD_LETTERS = auto()
    # Pauses the task or, for a handler, its queue.
    PAUSE = auto()
    PAUSE_TASK = auto()
    THROTTLE = auto()
    RESUME_TASK = auto()
    END_THROTTLE = auto()
    RESUME_QUEUE = auto()
    RESUME_KEY = auto()
    RESET_KEY = auto()
    RESUME_SCHEDULE = auto()


class Display(NamedTuple):
    """A row in the admin: its label, main statement, the line below, and what can be clicked."""

    label: Any
    figure: Any
    detail: Any = ""
    # A page, or the state of the jobs that the figure counts.
    target: Target | str = DUE
    remedy: Remedy | None = None
    # Whether the row shows the last error of its job.
    shows_error: bool = False


@dataclass(frozen=True, eq=False, repr=False)
class Entry:
    """The definition of a kind."""

    level: Level
    about: str
    # For a terminal or a monitor. With None, the message is each finding's figure "error".
    message: Any
    display: Display
    # What follows each name in the message.
    details: Sequence[Callable[[Finding], str]] = ()
    # A finding is left out if its subject also has one of these kinds, which says more.
    explained_by: tuple[str, ...] = ()
    # Whether it fails the strict check. A deploy may cause the warnings that don't.
    is_urgent: bool = False


def _failures(finding: Finding) -> str:
    if (counts := finding.job_counts) is None:
        return ""
    text = ngettext("%(failed)d of %(total)d job", "%(failed)d of %(total)d jobs", counts.total)
    return text % counts._asdict()


def _run_times(finding: Finding) -> str:
    now = duration(finding.figures["seconds"])
    was = duration(finding.figures["seconds_before"])
    return _("%(now)s, was %(was)s") % {"now": now, "was": was}


def _count(finding: Finding) -> str:
    jobs = finding.figures.get("jobs")
    return ngettext("%s job", "%s jobs", jobs) % finding.shown_count if jobs else ""


def _main_task(finding: Finding) -> str:
    return _("mostly %s") % finding.task if finding.task else ""


def _example(finding: Finding) -> str:
    return _("job %s") % finding.job if finding.job else ""


_problem = partial(Entry, Level.PROBLEM, is_urgent=True)
_urgent = partial(Entry, Level.WARNING, is_urgent=True)
_warning = partial(Entry, Level.WARNING)
_note = partial(Entry, Level.NOTE)

_UNSERVED = ("no_worker", "no_http_worker")
_NOT_MOVING = (*_UNSERVED, "stalled")
_WAITING = ngettext_lazy("%(count)s job is waiting", "%(count)s jobs are waiting", "jobs")
_BLOCKED = ngettext_lazy("%(count)s job is blocked", "%(count)s jobs are blocked", "jobs")
_DIED = ngettext_lazy(
    "%(count)s dead letter from the last week", "%(count)s dead letters from the last week", "jobs"
)
_EXPIRED = ngettext_lazy(
    "%(count)s job expired in the last day", "%(count)s jobs expired in the last day", "jobs"
)
_FAILED = ngettext_lazy(
    "%(failed)s of %(all)s job failed (%(share)s)",
    "%(failed)s of %(all)s jobs failed (%(share)s)",
    "total",
)
_POLLED = ngettext_lazy(
    "%(failed)s of %(all)s job asked for a retry",
    "%(failed)s of %(all)s jobs asked for a retry",
    "total",
)
_CONNECTIONS = _("Allow more connections, or run fewer jobs at once.")
_HUNG = _("It shows no progress. If it hangs, cancel and stop it.")
_LOCKED = _("A transaction holds SQLite’s write lock")
_UNSCHEDULED = _("No worker has scheduled it yet")
_UNSCHEDULED_MESSAGE = _(
    "Periodic jobs are not scheduled yet: %(names)s. Start a worker for this database."
)
_HUNG_MESSAGE = _(
    "Other jobs are waiting for %(names)s, which made no progress within MAX_WAIT. "
    "Cancel a job that hangs with --terminate, and give it a time limit. Let a long job "
    "report progress, or raise MAX_WAIT."
)


class Kind(Enum):
    """The kinds of findings, in the order in which they are shown. Their keys are public."""

    def __init__(self, entry: Entry) -> None:
        self.key = self.name.lower()
        self.level = entry.level
        self.about = entry.about
        self.message = entry.message
        self.display = entry.display
        self.details = entry.details
        self.explained_by = entry.explained_by
        self.is_urgent = entry.is_urgent

    ORM_CACHE = _problem(
        "database",
        _(
            "An ORM cache is caching queries on the job tables, so periodic jobs may not run and "
            "results may be stale. Exclude the app 'nobroker' from that cache."
        ),
        Display(
            _("Cached"),
            _("An ORM cache is caching the job tables"),
            _("Exclude the app “nobroker” from that cache."),
        ),
    )
    NO_CONNECTIONS = _problem(
        "worker",
        _(
            "Jobs on %(names)s get no database connection. Allow more connections, or lower "
            "--concurrency or --processes."
        ),
        Display(_("No connection"), _("Its jobs get no database connection"), _CONNECTIONS),
    )
    NO_HTTP_WORKER = _problem(
        "queue",
        _("No HTTP worker serves %(names)s, where jobs are due. Start one."),
        Display(_("No worker"), _WAITING, _("No HTTP worker serves this queue. Start one.")),
    )
    NO_WORKER = _problem(
        "queue",
        _(
            "No worker serves %(names)s, where jobs are due. Start one with manage.py "
            "nobroker_work."
        ),
        Display(_("No worker"), _WAITING, _("No worker serves this queue. Start one.")),
    )
    STALLED = _problem(
        "queue",
        _(
            "Jobs are due in %(names)s, but none has started, progressed or finished within "
            "MAX_WAIT. To see why, open the job in the admin or run %(show)s with its ID."
        ),
        Display(
            _("Stalled"),
            _WAITING,
            _("None has started, progressed or finished."),
            remedy=Remedy.OPEN_JOB,
        ),
        details=[_example],
        explained_by=_UNSERVED,
    )
    LOCKED_TOO_LONG = _problem(
        "queue",
        _(
            "SQLite's write lock has been held for longer than MAX_WAIT while jobs in %(names)s "
            "are running. If an atomic job hangs, restart its worker and give the job a time "
            "limit."
        ),
        Display(
            _("Locked"), _LOCKED, _("If a job hangs, restart its worker."), target=Status.RUNNING
        ),
    )
    EXPIRED_LEASE = _problem(
        "queue",
        _(
            "Jobs in %(names)s have expired leases that have not been recovered. Start a worker, "
            "or run manage.py nobroker recover."
        ),
        Display(
            _("Abandoned"),
            _("Jobs have expired leases"),
            _("Start a worker to recover them."),
            target=Status.RUNNING,
        ),
    )
    DEAD_BLOCKER = _problem(
        "job",
        ngettext_lazy(
            "%(count)s blocked job is waiting for %(names)s, which died. Retry or skip each dead "
            "job.",
            "%(count)s blocked jobs are waiting for %(names)s, which died. Retry or skip each dead "
            "job.",
            "jobs",
        ),
        Display(
            _("Blocking"),
            _("Other jobs wait for this dead job"),
            _("Retry or skip it."),
            remedy=Remedy.OPEN_JOB,
        ),
    )
    HUNG_HOLDER = _problem(
        "job",
        _HUNG_MESSAGE,
        Display(_("Hung"), _("Other jobs wait for its key"), _HUNG, remedy=Remedy.OPEN_JOB),
    )
    UNADMITTED = _problem(
        "queue",
        _(
            "No worker is unblocking jobs in %(names)s. Start an up-to-date worker with manage.py "
            "nobroker_work."
        ),
        Display(
            _("Blocked"),
            _("No worker is unblocking jobs"),
            _("Start an up-to-date worker."),
            target=Status.BLOCKED,
        ),
    )
    LATE = _problem(
        "schedule",
        _(
            "Periodic jobs are late: %(names)s. Start a worker, or check the logs of running "
            "workers."
        ),
        Display(_("Late"), _("No worker has enqueued it"), _("Start one, or check their logs.")),
    )
    SKIPPING = _problem(
        "schedule",
        _(
            "Periodic jobs keep being skipped because their last job is unfinished: %(names)s. "
            "Inspect that job. If it hangs, cancel it with --terminate."
        ),
        Display(
            _("Skipped"),
            _("Its last job is unfinished"),
            _("If that job hangs, cancel and stop it."),
        ),
    )
    PERIODIC_CONFLICT = _problem(
        "database",
        _(
            "Workers have different PERIODIC settings, and only the newest applies. Give all "
            "workers of this database the same PERIODIC."
        ),
        Display(
            _("Conflict"),
            _("Workers have different PERIODIC settings"),
            _("Only the newest applies. Give all workers the same."),
        ),
    )
    UNSCHEDULED = _problem(
        "schedule",
        _UNSCHEDULED_MESSAGE,
        Display(_("Not scheduled"), _UNSCHEDULED, _("Start a worker.")),
    )
    INTEGRATION = _problem("database", None, Display(_("Celery"), "%(error)s"))
    UNUSABLE = _problem("database", None, Display(_("Unusable"), "%(error)s"))
    OTHER_ENVIRONMENT = _problem("database", None, Display(_("Environment"), "%(error)s"))

    CRASHING = _urgent(
        "task",
        _(
            "Workers keep dying while they run %(names)s. Check whether they run out of memory, "
            "and pause the task or cancel the job."
        ),
        Display(
            _("Crashing"),
            _("Workers have died %(crashes)s times on one job"),
            _("They may be running out of memory."),
            target=Target.JOB,
            remedy=Remedy.PAUSE,
        ),
        details=[_example],
    )
    FAILING_TASK = _urgent(
        "task",
        _(
            "Failing: %(names)s. To see the error, run %(show)s with the job's ID. Fix the cause "
            "and retry the failed jobs, or cancel or discard them. To stop a task meanwhile, run "
            "manage.py nobroker pause --task with its name. For a handler, pause its queue."
        ),
        Display(
            _("Failing"), _FAILED, target=Target.FAILED_JOBS, remedy=Remedy.PAUSE, shows_error=True
        ),
        details=[_failures, _example],
        explained_by=("crashing", "unknown_task"),
    )
    FAILING_SCHEDULE = _urgent(
        "schedule",
        _("Failing periodic jobs, whose last run died or expired: %(names)s. Retry or discard it."),
        Display(_("Failing"), _("Its last job died or expired"), _("Retry or discard that job.")),
    )
    EXPIRING_TASK = _urgent(
        "task",
        _("Jobs of %(names)s expire instead of running. Add workers, or raise their expires."),
        Display(
            _("Expiring"),
            _EXPIRED,
            _("None has run lately. Add workers, or give the jobs more time."),
            target=Target.EXPIRED_JOBS,
        ),
        details=[_count],
    )
    UNKNOWN_TASK = _urgent(
        "task",
        _(
            "Workers can't import %(names)s, or the jobs' arguments no longer fit. To see which, "
            "run %(show)s with the job's ID. If the code is new, restart the workers. Otherwise, "
            "deploy code that can run the jobs, or cancel them. They die after UNKNOWN_GRACE."
        ),
        Display(
            _("Unknown task"),
            _WAITING,
            _(
                "Workers can’t import it, or its arguments have changed. "
                "If its code is new, restart the workers. Otherwise, deploy code for these jobs."
            ),
            target=FAILING,
            remedy=Remedy.PAUSE_TASK,
        ),
        details=[_count, _example],
    )
    LONG_WAIT = _urgent(
        "queue",
        _(
            "Jobs have waited for longer than MAX_WAIT in %(names)s. Add workers, or slow a task "
            "with manage.py nobroker throttle."
        ),
        Display(_("Long wait"), _WAITING, remedy=Remedy.THROTTLE),
        details=[_count, _main_task],
        explained_by=_NOT_MOVING,
    )
    LONG_PAUSE = _urgent(
        "task",
        _(
            "Paused for over 12 hours while jobs wait: %(names)s. Run manage.py nobroker resume "
            "--task, or give the pause an end with pause --task and --for."
        ),
        Display(
            _("Still paused"),
            _BLOCKED,
            _("Resume it, or give the pause an end on its page."),
            target=Status.BLOCKED,
            remedy=Remedy.RESUME_TASK,
        ),
        details=[_count],
    )
    FEW_CONNECTIONS = _warning(
        "worker",
        _(
            "The database has refused connections to %(names)s. Allow more connections, or lower "
            "--concurrency or --processes."
        ),
        Display(_("Connections"), _("The database has refused connections"), _CONNECTIONS),
    )
    AWAITING_WORKER = _warning(
        "queue",
        _(
            "No worker serves %(names)s, where jobs are due. Start one, or the check fails after "
            "WORKER_GRACE."
        ),
        Display(_("Waiting"), _WAITING, _("No worker is online for this queue.")),
    )
    AWAITING_RECOVERY = _warning(
        "queue",
        _(
            "Running jobs in %(names)s have lost their worker, and no other is online. Start one "
            "to recover them, or the check fails after WORKER_GRACE."
        ),
        Display(
            _("Worker lost"),
            _("Running jobs have lost their worker"),
            _("No worker is online for this queue. Start one to recover them."),
            target=Status.RUNNING,
        ),
        explained_by=(*_UNSERVED, "expired_lease"),
    )
    STOPPING = _warning(
        "queue",
        _("Every worker of %(names)s is stopping, so due jobs wait until another one starts."),
        Display(_("Waiting"), _WAITING, _("Every worker of this queue is stopping.")),
    )
    HUNG_DEPENDENCY = _warning(
        "job",
        _HUNG_MESSAGE,
        Display(_("Hung"), _("Other jobs depend on it"), _HUNG, remedy=Remedy.OPEN_JOB),
    )
    LOCKED = _warning(
        "database",
        _("A long transaction holds SQLite's write lock, so no worker can start another job."),
        Display(_("Locked"), _LOCKED, _("No worker can start another job.")),
    )
    LONG_RUN = _warning(
        "job",
        _(
            "Running for longer than MAX_WAIT without progress: %(names)s. Terminate a job that "
            "hangs. Give a long job a time limit, or let it report progress."
        ),
        Display(_("Long run"), _("It has no time limit"), _HUNG, remedy=Remedy.OPEN_JOB),
        explained_by=("hung_holder", "hung_dependency"),
    )
    FAILING_QUEUE = _warning(
        "queue",
        _(
            "The latest jobs in %(names)s have failed. To see the error, open the job in the "
            "admin or run %(show)s with its ID."
        ),
        Display(
            _("Failing"),
            _("The latest jobs have failed"),
            target=Target.JOB,
            remedy=Remedy.PAUSE,
            shows_error=True,
        ),
        details=[_example],
    )
    FREQUENT_FAILURES = _warning(
        "queue",
        _("Many jobs fail in %(names)s. See their errors in the admin."),
        Display(_("Failing"), _FAILED, target=Target.FAILED_JOBS, remedy=Remedy.PAUSE),
        details=[_failures],
        explained_by=("failing_queue", "paused_queue"),
    )
    AWAITING_DEPLOY = _warning(
        "task",
        _(
            "Workers can't import %(names)s, or the jobs' arguments no longer fit. This is "
            "normal during a deploy. If the code is new, restart the workers."
        ),
        Display(
            _("Unknown task"),
            _WAITING,
            _(
                "Workers can’t import it, or its arguments have changed. "
                "If its code is new and no deploy is running, restart the workers."
            ),
            target=FAILING,
        ),
    )
    AWAITING_SCHEDULE = _warning(
        "schedule", _UNSCHEDULED_MESSAGE, Display(_("Waiting"), _UNSCHEDULED)
    )

    BACKLOG = _note(
        "queue",
        _("Backlog in %(names)s."),
        Display(_("Backlog"), _WAITING, remedy=Remedy.THROTTLE),
        details=[_count, _main_task],
        explained_by=(*_NOT_MOVING, "awaiting_worker", "stopping"),
    )
    PAUSED_TASK = _note(
        "task",
        _("Paused tasks: %(names)s."),
        Display(_("Paused"), _BLOCKED, target=Status.BLOCKED, remedy=Remedy.RESUME_TASK),
        details=[_count],
    )
    THROTTLED_TASK = _note(
        "task",
        _("Throttled tasks: %(names)s."),
        Display(
            _("Throttled"),
            _BLOCKED,
            _("Runs %(limit)s at a time."),
            target=Status.BLOCKED,
            remedy=Remedy.END_THROTTLE,
        ),
        details=[_count],
    )
    PAUSED_QUEUE = _note(
        "queue",
        _("Paused queues: %(names)s."),
        Display(_("Paused"), _WAITING, remedy=Remedy.RESUME_QUEUE),
        details=[_count],
    )
    PAUSED_KEY = _note(
        "key",
        _("Paused keys: %(names)s."),
        Display(_("Paused"), _BLOCKED, remedy=Remedy.RESUME_KEY),
        details=[_count],
    )
    THROTTLED_KEY = _note(
        "key",
        _("Keys with a lowered count: %(names)s."),
        Display(
            _("Throttled"),
            _BLOCKED,
            _("Its count is lowered to %(limit)s."),
            remedy=Remedy.RESET_KEY,
        ),
        details=[_count],
    )
    PAUSED_SCHEDULE = _note(
        "schedule",
        _("Paused periodic jobs: %(names)s."),
        Display(_("Paused"), _("It enqueues no jobs"), remedy=Remedy.RESUME_SCHEDULE),
    )
    DEAD_LETTERS = _note(
        "task",
        _("Dead letters of the last week: %(names)s. List them with manage.py nobroker dlq."),
        Display(
            _("Dead letters"),
            _DIED,
            target=Target.DEAD_LETTERS,
            remedy=Remedy.OPEN_DEAD_LETTERS,
            shows_error=True,
        ),
        details=[_count],
    )
    EXPIRED_JOBS = _note(
        "task",
        _("Expired in the last day: %(names)s."),
        Display(_("Expired"), _EXPIRED, target=Target.EXPIRED_JOBS),
        details=[_count],
        explained_by=("expiring_task",),
    )
    SLOWER = _note(
        "task",
        _("Slower than before: %(names)s."),
        Display(
            _("Slower"),
            _("Median run time rose from %(before)s to %(after)s"),
            target=Target.SUBJECT,
        ),
        details=[_run_times],
    )
    POLLING = _note(
        "task",
        _("Polling with Retry: %(names)s."),
        Display(_("Polling"), _POLLED, target=Target.FAILED_JOBS),
    )
