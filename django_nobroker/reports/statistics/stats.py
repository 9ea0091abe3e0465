"""Counts of the jobs in each queue, and what keeps them from running.

The overview stays fast however many jobs are kept: it counts waiting jobs up to a limit, and done
ones not at all.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from difflib import get_close_matches
from itertools import chain
from typing import Any, Literal, NamedTuple

from django.conf import settings
from django.db import connections
from django.db.models import Count, Max, Min, TextChoices
from django.utils.translation import gettext_lazy as _

from ... import sql
from ...compat import cached_property
from ...conf import current
from ...db.clock import Now
from ...db.indexes import WrittenOut
from ...integrations import adapters
from ...models import GONE_AFTER, Job, JobQuerySet, QueueControl, State, WorkerProcess
from ...values.arguments import QUEUE_NAME
from ...values.failures import in_a_line
from ..presence import Presence
from . import activity, periods
from .activity import Activity

# Up to this many waiting jobs are counted in each lane.
MOST = 100_000
# Rates and averages cover the last 5 full minutes.
RECENT_MINUTES = 5
# The columns of the worker list.
WORKER = (
    "worker",
    "name",
    "state",
    "queues",
    "weights",
    "holds",
    "concurrency",
    "started_at",
    "heard_at",
    "versions",
    "stopping",
)
# The warning about an unknown queue names up to 5 others.
SIMILAR_QUEUES = 5


class QueueStats(NamedTuple):
    """The number of jobs in each state; `delayed` jobs are not due yet, or blocked."""

    ready: int
    delayed: int
    leased: int
    done: int
    dead: int
    cancelled: int
    total: int


class QueueWaitReason(TextChoices):
    """What keeps waiting jobs from running: a value for programs, and a label for people."""

    PAUSED = "paused", _("The queue is paused.")
    UNSERVED = "no worker serves it", _("No running worker serves this queue.")
    STOPPING = "its workers are stopping", _("Every worker of this queue is stopping.")
    UNHANDLED = (
        "no HANDLER in settings",
        _("This queue has no HANDLER setting, so it needs a worker with an explicit handler."),
    )


@dataclass(frozen=True, slots=True)
class Waiting:
    """The ready jobs of one queue, counted up to a limit in each of its lanes."""

    due: int = 0
    delayed: int = 0
    # How long the first due job has been waiting; None if none is due.
    seconds: float | None = None
    # Whether the next job of a lane is a payload, which needs a handler.
    needs_handler: bool = False
    # Whether there are more than were counted.
    has_more: bool = False
    # The ID of the first job in each lane.
    heads: tuple[int, ...] = field(default=(), compare=False)
    blocked: int = 0
    has_more_blocked: bool = False


def count(jobs: JobQuerySet) -> QueueStats:
    """Count the jobs of one queue by their state."""
    counts = {state: (number, later) for state, number, later in sql.by_state(jobs)}
    ready, delayed = counts.get(State.READY, (0, 0))
    others = {state.value: counts.get(state, (0, 0))[0] for state in State if state != State.READY}
    return QueueStats(ready - delayed, delayed, total=ready + sum(others.values()), **others)


def configured_queues() -> list[str]:
    """Return the queues that NOBROKER or TASKS name."""
    backends = getattr(settings, "TASKS", {}).values()
    entries = [entry for entry in current().periodic.values() if isinstance(entry, Mapping)]
    names = chain(
        current().queues,
        *(client.queues for client in current().api_clients),
        *(backend.get("QUEUES", ["default"]) or () for backend in backends),
        (entry.get("queue") for entry in entries),
    )
    return [*dict.fromkeys(one for one in names if isinstance(one, str) and QUEUE_NAME.match(one))]


def unknown_queues(alias: str, names: Sequence[str]) -> list[str]:
    """Return the names that occur in no setting and no job: they may be misspelt."""
    given = configured_queues()
    unknown = [name for name in names if name not in given]
    found = Job.objects.using(alias).filter(queue__in=unknown).order_by()
    known = set(found.values_list("queue", flat=True).distinct()) if unknown else set()
    unknown = [name for name in unknown if name not in known]
    # Last, because an adapter imports its tasks.
    adapted = [adapter.queues() for adapter in adapters.registry.values() if unknown]
    return [name for name in unknown if not any(name in queues for queues in adapted)]


def unknown_queue_warnings(alias: str, names: Sequence[str]) -> dict[str, str]:
    """Return a warning for each unknown queue, which names the queues that have waiting jobs."""
    unknown = unknown_queues(alias, names)
    others = sorted(waiting(alias).keys() - set(names)) if unknown else []
    warnings = {}
    for name in unknown:
        similar = get_close_matches(name, others, n=SIMILAR_QUEUES, cutoff=0)
        if similar:
            hint = f"Check its spelling: jobs are waiting in {', '.join(map(in_a_line, similar))}."
        else:
            hint = "That is fine for a new or rarely used queue."
        warnings[name] = (
            f"Queue {name} is not in NOBROKER['QUEUES'] and has no jobs. {hint} If the name is "
            "right, add it to that setting with the value {} to silence this warning."
        )
    return warnings


def waiting(alias: str, most: int = 1) -> dict[str, Waiting]:
    """Count the ready jobs of each queue, up to `most` in each lane."""
    return Snapshot(alias, most).waiting


def _waiting(alias: str, lanes: Sequence[sql.Lane], most: int) -> dict[str, Waiting]:
    found: dict[str, Waiting] = {}
    for lane, count in zip(lanes, sql.in_lanes(alias, lanes, most + 1), strict=True):
        before = found.get(lane.queue, Waiting())
        seconds = [before.seconds] if before.seconds is not None else []
        seconds += [abs(lane.due_in)] if lane.due_in <= 0 else []
        found[lane.queue] = Waiting(
            before.due + min(count.due, most),
            before.delayed + min(count.delayed, most),
            max(seconds, default=None),
            before.needs_handler or (count.first_id is not None and not count.first_task),
            before.has_more or max(count.due, count.delayed) > most,
            heads=before.heads if count.first_id is None else (*before.heads, count.first_id),
            blocked=before.blocked + min(count.blocked, most),
            has_more_blocked=before.has_more_blocked or count.blocked > most,
        )
    return found


def hindrances(
    alias: str, waiting: dict[str, Waiting], paused: Collection[str]
) -> dict[str, list[QueueWaitReason]]:
    """Return what keeps the ready jobs of each queue from running, if anything."""
    presence = Presence(alias)
    return {queue: _hindrances(presence, queue, jobs, paused) for queue, jobs in waiting.items()}


def _hindrances(
    presence: Presence, queue: str, jobs: Waiting, paused: Collection[str]
) -> list[QueueWaitReason]:
    reasons = {
        QueueWaitReason.PAUSED: queue in paused,
        QueueWaitReason.UNSERVED: not presence.count(queue),
        QueueWaitReason.STOPPING: presence.all_are_stopping(queue),
        QueueWaitReason.UNHANDLED: jobs.needs_handler and current().lacks_handler(queue),
    }
    return [reason for reason, applies in reasons.items() if applies]


@dataclass(frozen=True, slots=True)
class QueueOverview:
    """The current state of one queue, and its activity in each minute of the last hour."""

    queue: str
    waiting: Waiting = field(default_factory=Waiting)
    leased: int = 0
    control: QueueControl | None = None
    hindrances: Sequence[QueueWaitReason] = ()
    hour: Sequence[Activity] = field(default_factory=list)
    # Whether a lease has expired, and whether a job has been running for MAX_WAIT.
    has_expired: bool = False
    runs_long: bool = False
    # Seconds since the newest of the running jobs was claimed.
    shortest_run: float = 0.0

    @property
    def recent(self) -> Activity:
        """The activity in the last RECENT_MINUTES."""
        return activity.total(self.hour[-RECENT_MINUTES - 1 : -1])

    def a_minute(self, what: str) -> float:
        """Return the recent per-minute rate of `done`, `failed` or `dead`."""
        return float(getattr(self.recent, what)) / RECENT_MINUTES


@dataclass(frozen=True, slots=True)
class Holding:
    """How many jobs one worker holds, and when the last of their leases expires."""

    count: int = 0
    until: datetime | None = None


@dataclass
class Snapshot:
    """The queues of one database. Each part is read once, on first use."""

    alias: str
    # Up to N waiting jobs are counted in each lane. The default is MOST.
    most: int | None = None

    @cached_property
    def presence(self) -> Presence:
        """The running workers."""
        return Presence(self.alias)

    @cached_property
    def lanes(self) -> Sequence[sql.Lane]:
        """The lanes that have ready jobs."""
        connection = connections[self.alias]
        return sql.dialect(connection).lanes(connection)

    @cached_property
    def waiting(self) -> dict[str, Waiting]:
        """The ready jobs of each queue."""
        return _waiting(self.alias, self.lanes, self.most or MOST)

    @cached_property
    def leases(self) -> dict[str, dict[str, Any]]:
        """The fields of QueueOverview that describe running jobs, by queue."""
        return _leases(self.alias)

    @cached_property
    def controls(self) -> dict[str, QueueControl]:
        """The paused queues."""
        return {control.queue: control for control in QueueControl.objects.using(self.alias)}

    @cached_property
    def hours(self) -> dict[str, list[Activity]]:
        """The last hour of each queue that had any activity."""
        return activity.of_all(self.alias, periods.HOUR)

    def queue(self, name: str) -> QueueOverview:
        """Return one queue."""
        jobs = self.waiting.get(name)
        return QueueOverview(
            name,
            jobs or Waiting(),
            control=self.controls.get(name),
            hindrances=_hindrances(self.presence, name, jobs, self.controls) if jobs else (),
            hour=self.hours.get(name, ()),
            **self.leases.get(name, {}),
        )


def _leases(alias: str) -> dict[str, dict[str, Any]]:
    jobs: Any = Job.objects.using(alias).filter(WrittenOut("state", (State.LEASED,))).order_by()
    rows = jobs.values_list("queue").annotate(
        Count("pk"), Min("leased_at"), Max("leased_at"), Min("lease_expires_at"), now=Max(Now())
    )
    return {
        queue: {
            "leased": count,
            "shortest_run": (now - (newest or now)).total_seconds(),
            "has_expired": (until or now) <= now,
            "runs_long": (now - (since or now)).total_seconds()
            >= (current().options(queue).max_wait or 0),
        }
        for queue, count, since, newest, until, now in rows
    }


def held_by(alias: str) -> dict[str, Holding]:
    """Return what each worker holds, by its identity, including workers that are gone."""
    leased = Job.objects.using(alias).filter(WrittenOut("state", (State.LEASED,))).order_by()
    held = leased.values_list("leased_by").annotate(Count("pk"), Max("lease_expires_at"))
    return {identity: Holding(count, until) for identity, count, until in held}


def workers(alias: str) -> list[dict[str, Any]]:
    """Return a row for each registered worker and each other lease holder."""
    held = held_by(alias)
    known: Any = WorkerProcess.objects.using(alias).annotate(now=Now()).order_by("identity")
    rows = [
        {
            "worker": worker.identity,
            "name": worker.name,
            "state": "gone" if is_gone(worker, worker.now) else "up",
            "queues": worker.queues,
            "weights": worker.weights,
            "holds": held.pop(worker.identity, Holding()).count,
            "concurrency": worker.concurrency,
            "started_at": worker.started_at,
            "heard_at": worker.heartbeat_at,
            "versions": worker.versions,
            "stopping": state_of(worker, worker.now) == "stopping",
        }
        for worker in known
    ]
    # Programs that lease by hand, and workers whose rows are gone.
    unknown = dict.fromkeys(WORKER)
    rows += [
        {**unknown, "worker": identity, "state": "unknown", "holds": holding.count}
        for identity, holding in sorted(held.items())
    ]
    return rows


def silence(worker: WorkerProcess, now: datetime) -> float:
    """Return the seconds since the last heartbeat of a worker."""
    return max(0.0, float((now - worker.heartbeat_at).total_seconds()))


def is_gone(worker: WorkerProcess, now: datetime) -> bool:
    """Return whether a worker has missed its heartbeats for longer than GONE_AFTER."""
    is_quiet = worker.quiet_until is not None and worker.quiet_until >= now
    return silence(worker, now) > GONE_AFTER and not is_quiet


def state_of(worker: WorkerProcess, now: datetime) -> Literal["online", "stopping", "gone"]:
    """Return a worker's state. One that was killed while it was stopping is gone."""
    if is_gone(worker, now):
        return "gone"
    return "stopping" if worker.is_stopping else "online"
