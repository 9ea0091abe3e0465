"""Predicts which queues workers will claim from, as far as one process can know."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from django.db import connections

from ... import sql
from ...compat import cached_property
from ...db.clock import Now
from ...db.indexes import WrittenOut
from ...models import Job, State, WorkerProcess
from ...values.queue_filter import QueueFilter
from .urgency import Head, first_jobs

# Returns whether a worker will claim a queue's first job. Its arguments are the queue, whether
# that job is a task, and the queues that have due jobs.
WillClaim = Callable[[str, bool, Collection[str]], bool]


class Forecast:
    """The queues and workers at one moment. It reads about workers only when asked."""

    def __init__(
        self,
        alias: str,
        workers: Mapping[QueueFilter, WillClaim],
        free: Iterable[QueueFilter],
        paused: Collection[str],
        *,
        has_room: bool,
    ) -> None:
        """`workers` has this process's workers by their queues, and `free` those with a free slot.

        `has_room` is true if the caller will claim a job right after the round.
        """
        self._alias = alias
        self._connection = connections[alias]
        self._dialect = sql.dialect(self._connection)
        self._workers = workers
        self._free = free
        self._has_room = has_room
        self._paused = paused
        self._lanes = self._dialect.lanes(self._connection, None)

    @property
    def queues(self) -> set[str]:
        """The queues that have waiting jobs."""
        return {lane.queue for lane in self._lanes}

    def has_known_worker(self, queue: str) -> bool:
        """Return whether a queue has a running job, or this process will claim from it."""
        return self._is_running(queue) or self._will_claim(queue)

    def would_start(self, queue: str, holder: str) -> bool:
        """Return whether a waiter in `queue` would start soon if queue `holder` gave it the key."""
        if any(served.serves(queue) for served in self._free):
            return True
        # In a queue without due jobs, the waiter is next.
        return queue not in self._due and self._claims_soon(queue, holder)

    def _claims_soon(self, queue: str, holder: str) -> bool:
        """Return whether a worker will poll `queue` no later than the queue `holder`.

        That is so if this process is about to claim from it, or all workers of `holder` serve it.
        Any other worker may be busy for hours, and the key would be idle meanwhile.
        """
        if self._has_room and any(served.serves(queue) for served in self._workers):
            return True
        of_holder = [served for served in (*self._workers, *self._served) if served.serves(holder)]
        return bool(of_holder) and all(served.serves(queue) for served in of_holder)

    def is_working(self, queue: str) -> bool:
        """Return whether a worker will claim the first job of a queue, as far as this one knows."""
        if self._is_running(queue):
            return True
        if any(served.serves(queue) for served in self._workers):
            return self._will_claim(queue)
        # Assume that another process's worker will. If not, that process sets the queue aside.
        return self.is_served(queue)

    def _is_running(self, queue: str) -> bool:
        """Return whether the queue has a running job of the same type as its first waiting job.

        The two types are tasks and payload jobs. A worker may be able to run only one of them.
        """
        return (queue, queue in self._with_tasks) in self._running

    def _will_claim(self, queue: str) -> bool:
        return any(
            served.serves(queue) and will_claim(queue, queue in self._with_tasks, self._due)
            for served, will_claim in self._workers.items()
        )

    def is_served(self, queue: str) -> bool:
        """Return whether any worker lists this queue."""
        return any(served.serves(queue) for served in (*self._workers, *self._served))

    @cached_property
    def heads(self) -> dict[str, Head]:
        """The first job of each queue."""
        return first_jobs(self._alias, self._lanes)

    @cached_property
    def _due(self) -> set[str]:
        due = {queue for queue, head in self.heads.items() if not head.is_later}
        return {queue for queue in due if queue not in self._paused}

    @cached_property
    def _with_tasks(self) -> set[str]:
        """The queues whose first job is a task."""
        ids = [head.id for head in self.heads.values()]
        rows = self._dialect.read_jobs(self._connection, ("queue", "task"), ids) if ids else ()
        return {queue for queue, task in rows if task}

    @cached_property
    def _running(self) -> set[tuple[str, bool]]:
        leased = Job.objects.using(self._alias).filter(WrittenOut("state", (State.LEASED,)))
        rows = leased.filter(lease_expires_at__gt=Now()).values_list("queue", "task")
        return {(queue, bool(task)) for queue, task in rows.order_by().distinct()}

    @cached_property
    def _served(self) -> list[QueueFilter]:
        return WorkerProcess.objects.using(self._alias).up().served()
