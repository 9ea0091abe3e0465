"""Writes what the admin shows of a worker: its row in the worker list, and its counts."""

from __future__ import annotations

from functools import lru_cache

from ... import sql
from ...clock import Ahead, Now
from ...fields import KeyField
from ...models import GONE_AFTER, HEARTBEAT_EVERY, WorkerProcess
from ..context import Context
from ..runtime.connection import WorkerConnection
from .base import MaintenanceTask


class Heartbeat(MaintenanceTask):
    """Updates this worker's row in the worker list, and counts the other workers."""

    activity = "recording the heartbeat"
    every = HEARTBEAT_EVERY
    any_environment = True

    def __init__(self, context: Context, db: WorkerConnection) -> None:
        super().__init__(context, db)
        self._queues = context.process.queues

    def run(self) -> None:
        self.db.run(self._beat)

    def _beat(self) -> None:
        context, process = self.context, self.context.process
        # A worker that may run nothing serves no queue, and is no other worker's peer.
        process.queues = self._queues if context.paused.refusal is None else ""
        workers = WorkerProcess.objects.using(context.alias)
        values = {
            "heartbeat_at": Now(),
            "quiet_until": Ahead(self.interval + GONE_AFTER)
            if self.interval > self.every
            else None,
            "running": context.claimed_jobs.running,
            "queues": process.queues,
        }
        if not workers.filter(pk=process.pk).update(**values):
            # Another worker has removed the row, or this is the first tick. The new row needs new
            # times, or it would be removed again at once.
            for name, value in values.items():
                setattr(process, name, value)
            process.save(using=context.alias, force_insert=True)
        is_free = {
            KeyField.from_raw(identity) or "": running < slots
            for identity, running, slots in _up(context.alias, process.queues).rows()
        }
        free = sum(is_free[one] for one in is_free if one != process.pk)
        context.peers.update(len(is_free), sum(one < process.pk for one in is_free), free)


@lru_cache
def _up(alias: str, queues: str) -> sql.Precompiled:
    """Return the query for the workers that are up for the same queues."""
    up = WorkerProcess.objects.using(alias).up().filter(queues=queues)
    up = up.exclude(identity__startswith=WorkerProcess.HTTP)
    return sql.Precompiled.of(up.values_list("pk", "running", "concurrency"))


class ChartMinutes(MaintenanceTask):
    """Writes the per-minute counts for the charts. An idle worker has nothing to write."""

    activity = "saving the counts for the charts"
    every = 10.0

    @property
    def interval(self) -> float:
        return self.every

    def run(self) -> None:
        context = self.context
        self.db.run(lambda: context.counters.write(context.alias, context.process.identity))
