"""An overview of queues and workers that stays fast however many jobs are kept.

Waiting jobs are counted up to a limit, and done ones not at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django.db.models import Count, Max

from .. import sql
from ..clock import Now
from ..conf import current
from ..indexes import WrittenOut
from ..models import GONE_AFTER, Job, QueueControl, State, WorkerProcess
from . import activity, stats
from .activity import Activity
from .stats import Hindrance, Waiting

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
    "holds",
    "concurrency",
    "started_at",
    "heard_at",
    "versions",
)


@dataclass(frozen=True, slots=True)
class QueueOverview:
    """The current state of one queue, and its activity in each minute of the last hour."""

    queue: str
    waiting: Waiting = field(default_factory=Waiting)
    leased: int = 0
    dead: int = 0
    control: QueueControl | None = None
    hindrances: Sequence[Hindrance] = ()
    hour: Sequence[Activity] = field(default_factory=list)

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


def queues(alias: str) -> list[QueueOverview]:
    """Return every queue that has jobs which are not done, settings, or recent activity."""
    waiting = stats.waiting(alias, MOST)
    leased = sql.by_queue(alias, State.LEASED)
    dead = sql.by_queue(alias, State.DEAD)
    controls = {control.queue: control for control in QueueControl.objects.using(alias)}
    hindrances = stats.hindrances(alias, waiting, controls)
    hours = activity.of_all(alias, activity.HOUR)
    names = {*waiting, *leased, *dead, *controls, *hours, *current().queues}
    return [
        QueueOverview(
            name,
            waiting.get(name, Waiting()),
            leased.get(name, 0),
            dead.get(name, 0),
            controls.get(name),
            hindrances.get(name, ()),
            hours.get(name, ()),
        )
        for name in sorted(names)
    ]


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
            "holds": held.pop(worker.identity, Holding()).count,
            "concurrency": worker.concurrency,
            "started_at": worker.started_at,
            "heard_at": worker.heartbeat_at,
            "versions": worker.versions,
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
