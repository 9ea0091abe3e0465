"""What several checks need to know. Each fact is read once, when a check first asks for it."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import IntEnum, auto
from typing import Any

from ...compat import cached_property
from ...db.clock import Now
from ...models import WorkerProcess
from ...sql import table_version
from ..statistics import periods, stats
from ..task_controls import HeldTask, held_tasks, hold_of
from . import backlogs, failures, hangs, stalls
from .incidents import Incident
from .incidents import find as find_incidents


class Depth(IntEnum):
    """How much a caller can afford to check. Each depth includes the ones before it."""

    QUEUE_PAGE = auto()
    QUEUE_LIST = auto()
    # Every problem.
    PROBE = auto()
    # Also the findings about tasks, and the notes.
    FULL = auto()


@dataclass
class Facts(stats.Snapshot):
    """The state of one job database."""

    depth: Depth = Depth.FULL
    # Whether to import the task of a long job, which can be slow, to find its time limit.
    may_import: bool = True
    now: datetime = field(default_factory=lambda: datetime.now(UTC))

    def __post_init__(self) -> None:
        if self.depth == Depth.PROBE:
            self.most = self.most or 1

    @cached_property
    def environments(self) -> list[str]:
        """The environments that the database belongs to."""
        return table_version.environments(self.alias)

    @cached_property
    def workers(self) -> list[Any]:
        """All registered workers, with the database's time as `now`."""
        workers = WorkerProcess.objects.using(self.alias).annotate(now=Now())
        return list(workers.order_by("started_at", "identity"))

    @cached_property
    def active(self) -> dict[str, stats.Waiting]:
        """The waiting jobs of the queues that aren't paused."""
        return {name: jobs for name, jobs in self.waiting.items() if name not in self.controls}

    @cached_property
    def blocked(self) -> list[str]:
        """The active queues that have blocked jobs."""
        return sorted(name for name, jobs in self.active.items() if jobs.blocked)

    @cached_property
    def heads(self) -> dict[str, stalls.Head]:
        """The job that has waited longest in each active queue."""
        return stalls.heads_of(self.alias, self.active.values())

    @cached_property
    def successes(self) -> stalls.Progress | None:
        """The minutes of the last hour in which jobs succeeded. A probe doesn't read them."""
        if self.depth == Depth.PROBE:
            return None
        return [(name, one.begins) for name, hour in self.hours.items() for one in hour if one.done]

    @cached_property
    def stalled(self) -> dict[str, int]:
        """The stalled queues, each with the ID of its first job."""
        return stalls.stalled(self.presence, self.heads, self.successes or ())

    @cached_property
    def has_long_runs(self) -> bool:
        """Whether any job has been running for MAX_WAIT."""
        return any(one["runs_long"] for one in self.leases.values())

    @cached_property
    def hung(self) -> hangs.Hangs:
        """The jobs without progress that others wait for."""
        is_possible = self.blocked and self.has_long_runs
        return hangs.find(self.alias) if is_possible else hangs.Hangs([], [])

    @cached_property
    def failed_attempts(self) -> list[failures.FailedAttempt]:
        """The latest failed attempts, oldest first."""
        seconds = periods.DAY.seconds if self.depth == Depth.FULL else failures.FAILING_WITHIN
        return failures.latest(self.alias, seconds)

    @cached_property
    def failing_queues(self) -> dict[str, int | None]:
        """The queues in which no job succeeds, each with the ID of the job that failed last."""
        if self.depth < Depth.PROBE and not any(map(failures.may_be_failing, self.hours.values())):
            return {}
        return failures.failing(self.alias, self.failed_attempts, self.successes)

    @cached_property
    def failures_by_task(self) -> dict[str, list[failures.FailedAttempt]]:
        """The latest failed attempts of each task and handler, oldest first."""
        found: dict[str, list[failures.FailedAttempt]] = {}
        for attempt in self.failed_attempts:
            found.setdefault(attempt.task, []).append(attempt)
        return found

    @cached_property
    def incidents(self) -> list[Incident]:
        """The failing tasks, and the queues whose jobs fail and have no task or handler."""
        attempts = self.failed_attempts
        return find_incidents(
            self.alias, self.now, attempts, has_workers=bool(self.presence.identities)
        )

    @cached_property
    def upcoming(self) -> list[backlogs.Share]:
        """The tasks of the next jobs in the active queues."""
        return backlogs.sample(self.alias, [one for one in self.lanes if one.queue in self.active])

    @cached_property
    def held(self) -> dict[str, HeldTask]:
        """The tasks that are paused or throttled."""
        return held_tasks(self.alias)

    def is_paused(self, task: str, queue: str = "") -> bool:
        """Return whether somebody has paused a task, or the queue that it runs in."""
        hold = hold_of(task, self.held) if task else None
        return queue in self.controls or bool(hold and hold.is_paused)
