"""What the health check can find, as data without any wording."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from datetime import datetime
from enum import Enum, StrEnum
from typing import Any, NamedTuple

# There may be a key or a schedule for each user, so up to N findings of a kind are listed.
MOST_OF_A_KIND = 100


class Level(StrEnum):
    """A problem fails the check. Somebody should look at a warning. A note is only a fact."""

    PROBLEM = "problem"
    WARNING = "warning"
    NOTE = "note"


# Marks a warning that fails the strict check. A deploy may cause the other warnings.
_FAILS_STRICT = True
_UNSERVED = ("no_worker", "no_http_worker")
_NOT_MOVING = (*_UNSERVED, "stalled")


class Kind(Enum):
    """The kinds of findings, in the order in which they are shown. Their keys are public.

    A finding is left out if its subject also has one of the kinds `explained_by`, which says more.
    A new kind also needs an entry in `sentences.SENTENCES` and in `admin.findings.kinds.DISPLAYS`.
    """

    def __init__(
        self,
        key: str,
        level: Level,
        about: str,
        explained_by: tuple[str, ...] = (),
        fails_strict: bool = False,
    ) -> None:
        self.key = key
        self.level = level
        self.about = about
        self.explained_by = explained_by
        # Whether it fails the strict check.
        self.is_urgent = fails_strict or level == Level.PROBLEM

    ORM_CACHE = "orm_cache", Level.PROBLEM, "database"
    NO_CONNECTIONS = "no_connections", Level.PROBLEM, "worker"
    NO_HTTP_WORKER = "no_http_worker", Level.PROBLEM, "queue"
    NO_WORKER = "no_worker", Level.PROBLEM, "queue"
    STALLED = "stalled", Level.PROBLEM, "queue", _UNSERVED
    LOCKED_TOO_LONG = "locked_too_long", Level.PROBLEM, "queue"
    EXPIRED_LEASE = "expired_lease", Level.PROBLEM, "queue"
    DEAD_BLOCKER = "dead_blocker", Level.PROBLEM, "job"
    HUNG_HOLDER = "hung_holder", Level.PROBLEM, "job"
    UNADMITTED = "unadmitted", Level.PROBLEM, "queue"
    LATE = "late", Level.PROBLEM, "schedule"
    SKIPPING = "skipping", Level.PROBLEM, "schedule"
    PERIODIC_CONFLICT = "periodic_conflict", Level.PROBLEM, "database"
    UNSCHEDULED = "unscheduled", Level.PROBLEM, "schedule"
    INTEGRATION = "integration", Level.PROBLEM, "database"
    UNUSABLE = "unusable", Level.PROBLEM, "database"
    OTHER_ENVIRONMENT = "other_environment", Level.PROBLEM, "database"

    CRASHING = "crashing", Level.WARNING, "task", (), _FAILS_STRICT
    FAILING_TASK = (
        "failing_task",
        Level.WARNING,
        "task",
        ("crashing", "unknown_task"),
        _FAILS_STRICT,
    )
    FAILING_SCHEDULE = "failing_schedule", Level.WARNING, "schedule", (), _FAILS_STRICT
    EXPIRING_TASK = "expiring_task", Level.WARNING, "task", (), _FAILS_STRICT
    UNKNOWN_TASK = "unknown_task", Level.WARNING, "task", (), _FAILS_STRICT
    LONG_WAIT = "long_wait", Level.WARNING, "queue", _NOT_MOVING, _FAILS_STRICT
    LONG_PAUSE = "long_pause", Level.WARNING, "task", (), _FAILS_STRICT
    FEW_CONNECTIONS = "few_connections", Level.WARNING, "worker"
    AWAITING_WORKER = "awaiting_worker", Level.WARNING, "queue"
    STOPPING = "stopping", Level.WARNING, "queue"
    HUNG_DEPENDENCY = "hung_dependency", Level.WARNING, "job"
    LOCKED = "locked", Level.WARNING, "database"
    LONG_RUN = "long_run", Level.WARNING, "job", ("hung_holder", "hung_dependency")
    FAILING_QUEUE = "failing_queue", Level.WARNING, "queue"
    FREQUENT_FAILURES = (
        "frequent_failures",
        Level.WARNING,
        "queue",
        ("failing_queue", "paused_queue"),
    )
    AWAITING_DEPLOY = "awaiting_deploy", Level.WARNING, "task"
    AWAITING_SCHEDULE = "awaiting_schedule", Level.WARNING, "schedule"

    BACKLOG = "backlog", Level.NOTE, "queue", (*_NOT_MOVING, "awaiting_worker", "stopping")
    PAUSED_TASK = "paused_task", Level.NOTE, "task"
    THROTTLED_TASK = "throttled_task", Level.NOTE, "task"
    PAUSED_QUEUE = "paused_queue", Level.NOTE, "queue"
    PAUSED_KEY = "paused_key", Level.NOTE, "key"
    THROTTLED_KEY = "throttled_key", Level.NOTE, "key"
    PAUSED_SCHEDULE = "paused_schedule", Level.NOTE, "schedule"
    DEAD_LETTERS = "dead_letters", Level.NOTE, "task"
    EXPIRED_JOBS = "expired_jobs", Level.NOTE, "task", ("expiring_task",)
    SLOWER = "slower", Level.NOTE, "task"
    POLLING = "polling", Level.NOTE, "task"


class JobCounts(NamedTuple):
    """How many jobs have failed, and how many have failed or succeeded."""

    failed: int
    total: int


@dataclass(slots=True)
class Finding:
    """One fact about the thing that `kind.about` names.

    The other fields add detail: the task that fills a queue, or a job to look at.
    """

    kind: Kind
    queue: str = ""
    # The path of a task or a handler.
    task: str = ""
    job: int | None = None
    # The name of a worker, a schedule or a key.
    name: str = ""
    since: datetime | None = None
    figures: dict[str, Any] = field(default_factory=dict)
    database: str = ""
    # For the wording only. The public `figures` of a failing task count its attempts.
    job_counts: JobCounts | None = None

    @property
    def subject(self) -> str:
        """The name or ID of what it is about. A job without a task or handler has only a queue."""
        names = {"queue": self.queue, "task": self.task or self.queue, "job": str(self.job)}
        return names.get(self.kind.about, self.name)

    def as_dict(self) -> dict[str, Any]:
        """Return the finding as a JSON-serializable dictionary."""
        kind = {"kind": self.kind.key, "level": self.kind.level.value, "about": self.kind.about}
        fields = asdict(self)
        del fields["job_counts"]
        return fields | kind | {"since": self.since and self.since.isoformat()}
