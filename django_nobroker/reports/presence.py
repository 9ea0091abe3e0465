"""Which workers are running, and how long monitoring tolerates their absence.

Workers restart at every deploy, and some are only started by cron or an autoscaler. So a missing
worker is a problem only after WORKER_GRACE.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from datetime import timedelta

from django.db import connections

from .. import sql
from ..compat import cached_property
from ..conf import current
from ..db.clock import Now
from ..db.indexes import WrittenOut
from ..models import HEARTBEAT_EVERY, Job, State, WorkerProcess
from ..values.queue_filter import QueueFilter


@dataclass
class Presence:
    """The workers of one database, read once for all checks."""

    alias: str

    @cached_property
    def _up(self) -> list[WorkerProcess]:
        workers = WorkerProcess.objects.using(self.alias).up()
        return list(
            workers.only("queues", "weights", "heartbeat_at", "versions").annotate(now=Now())
        )

    @property
    def identities(self) -> list[str]:
        """The workers that are up, except HTTP clients: those share one identity."""
        return [worker.pk for worker in self._up if not worker.is_http]

    @cached_property
    def is_silenced(self) -> bool:
        """Whether a running job holds SQLite's write lock, so that no heartbeat can be written.

        A process that dies releases the lock, so the lock is itself a sign of life.
        """
        connection = connections[self.alias]
        dialect = sql.dialect(connection)
        recent = timedelta(seconds=2 * HEARTBEAT_EVERY)
        if not dialect.has_single_writer or any(
            worker.now - worker.heartbeat_at < recent  # type: ignore[attr-defined]
            for worker in self._up
        ):
            return False
        running = Job.objects.using(self.alias).filter(WrittenOut("state", (State.LEASED,)))
        return running.exists() and dialect.is_write_locked(connection)

    @cached_property
    def _filters(self) -> dict[str, QueueFilter]:
        return {worker.queues: worker.served for worker in self._up}

    def _serving(self, queue: str) -> list[WorkerProcess]:
        texts = {text for text, served in self._filters.items() if served.serves(queue)}
        return [worker for worker in self._up if worker.queues in texts]

    def count(self, queue: str) -> int:
        """Return how many workers are up that serve a queue."""
        return len(self._serving(queue))

    def filters(self, queue: str) -> list[QueueFilter]:
        """Return what each worker of a queue serves, unless it is stopping."""
        return [worker.served for worker in self._serving(queue) if not worker.is_stopping]

    def served_before(self, queue: str, others: Collection[str]) -> list[str]:
        """Return the `others` that come before a queue, provided that one does at every worker."""
        if any(worker.weights for worker in self._serving(queue)):
            return []
        earlier = [
            {
                name
                for name in others
                if one.serves(name) and one.position(name) < one.position(queue)
            }
            for one in self.filters(queue)
        ]
        return sorted(set().union(*earlier)) if all(earlier) else []

    def all_are_stopping(self, queue: str) -> bool:
        """Return whether a queue has workers, but none that will start another job."""
        return {worker.is_stopping for worker in self._serving(queue)} == {True}

    def serves(self, queue: str) -> bool:
        """Return whether a worker may be running that serves a queue."""
        return bool(self.count(queue)) or self.is_silenced

    def grace(self, queue: str) -> float:
        """Return how many seconds periodic jobs and admissions may be overdue without a worker."""
        if self.is_silenced:
            return math.inf
        return 0.0 if self.identities else current().options(queue).tolerated_absence
