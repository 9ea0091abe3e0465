"""The deletion of old rows, and the delivery of messages. Workers and the HTTP API run both."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from .. import conf, transitions
from ..clock import Ahead, Now
from ..events.counters import forget_minutes
from ..models import HEARTBEAT_EVERY, WorkerProcess

# Seconds without a heartbeat after which a worker is removed from the list.
FORGOTTEN_AFTER = 60 * HEARTBEAT_EVERY


class Cleanup(NamedTuple):
    """One kind of row to clear away."""

    # Handles a batch in a database, and returns something true if there may be more.
    run: Callable[[str], object]
    # What it does, for the log.
    activity: str
    # Seconds between two runs.
    every: float
    # Whether it also runs if the database belongs to another ENVIRONMENT: see `formats`.
    any_environment: bool = False


def _prune_jobs(alias: str) -> int:
    settings = conf.current()
    return transitions.prune(alias, settings.defaults, dict(settings.queues))


def _forget_workers(alias: str) -> None:
    silent = WorkerProcess.objects.using(alias).filter(heartbeat_at__lt=Ahead(-FORGOTTEN_AFTER))
    silent.exclude(quiet_until__gte=Now()).delete()


DELIVERY = Cleanup(transitions.messages.deliver, "delivering messages", every=1.0)
CLEANUPS = (
    Cleanup(_prune_jobs, "deleting old jobs", every=10.0),
    Cleanup(transitions.steps.delete_orphans, "deleting old checkpoints", every=60.0),
    Cleanup(transitions.messages.prune, "deleting old messages", every=600.0),
    Cleanup(transitions.batches.prune, "deleting old batches", every=3600.0),
    Cleanup(_forget_workers, "deleting offline workers", every=60.0, any_environment=True),
    Cleanup(forget_minutes, "deleting old counts", every=60.0),
)
