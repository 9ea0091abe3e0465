"""Skips the time between jobs, for `run_due(skip_delays=True)`."""

from __future__ import annotations

from datetime import timedelta

from django.db.models import Exists, Max, OuterRef

from .. import transitions
from ..exceptions import QueueError
from ..models import BLOCKED_OFFSET, BLOCKED_TIME, NOT_DUE, Job, JobQuerySet, State, Step
from ..worker import WorkerOptions

# Jobs that are due within this time of each other become due together.
TOGETHER = timedelta(seconds=0.5)


class Delays:
    """Makes delayed jobs due, in the order of their due times."""

    def __init__(
        self, alias: str, options: WorkerOptions, limit: int, *, delays: bool, timeouts: bool
    ) -> None:
        self._all = Job.objects.using(alias).all()
        self._limit = limit
        # Workers postpone an unknown task again and again.
        jobs = self._all.filter(NOT_DUE, state=State.READY, unknown_since=None)
        if options.queues is not None:
            jobs = jobs.filter(queue__in=options.queues)
        waits = Step.objects.using(alias).filter(job=OuterRef("pk")).awaited()
        self._jobs = jobs.filter(~Exists(waits)) if delays else jobs.none()
        if timeouts:
            self._jobs |= jobs.filter(Exists(waits.exclude(wake_at=None)))
        # How many delays were skipped for each job, and for the jobs that led to it.
        self._skipped: dict[int, int] = {}
        self._latest = self._last_id = 0

    def skip(self) -> bool:
        """Make the next jobs due; return whether there were any."""
        new = self._all.filter(pk__gt=self._last_id)
        self._skipped |= dict.fromkeys(new.values_list("pk", flat=True), self._latest)
        self._last_id = new.aggregate(pk=Max("pk"))["pk"] or self._last_id
        ids = list(self._next().values_list("pk", flat=True)[:500])
        if not ids:
            return False
        for pk in ids:
            self._skipped[pk] = self._skipped.get(pk, 0) + 1
        self._latest, pk = max((self._skipped[pk], pk) for pk in ids)
        if self._latest > self._limit:
            raise QueueError(
                f"run_due() stopped because {self._all.get(pk=pk)} was still delayed after "
                f"{self._limit} skipped delays. Add a stop condition, or pass a higher "
                "max_recursion if this is intended."
            )
        jobs = self._all.filter(pk__in=ids)
        transitions.steps.wake(jobs, Step.Kind.MESSAGE)
        transitions.edit(jobs, run_now=True)
        return True

    def _next(self) -> JobQuerySet:
        jobs = self._jobs.order_by("available_at", "pk")
        free, blocked = (
            jobs.filter(available_at__lt=BLOCKED_TIME),
            jobs.filter(available_at__gte=BLOCKED_TIME),
        )
        heads = [job for job in (free.first(), blocked.first()) if job is not None]
        if not heads:
            return jobs.none()
        until = min(job.due_at for job in heads) + TOGETHER
        return free.filter(available_at__lte=until) | blocked.filter(
            available_at__lte=until + BLOCKED_OFFSET
        )
