"""Jobs that come from another queue system with their history, or leave for one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from django.db import connections
from django.db.models import F

from .. import sql
from ..models import Job, JobQuerySet, State
from . import endings
from .enqueue import signal_enqueued
from .notices import announce
from .operate import batches
from .repeats import repeated

# Payloads can be large, so an export loads only this many at once.
LOADED_AT_ONCE = 50


def import_jobs(alias: str, jobs: Sequence[Job]) -> None:
    """Insert jobs that are ready or dead as they are, in the caller's transaction."""
    connection = connections[alias]
    if connection.features.can_return_rows_from_bulk_insert:
        Job.objects.using(alias).bulk_create(jobs)
    else:
        # Receivers need the ids.
        for job in jobs:
            job.save(using=alias, force_insert=True)
    ready = [job for job in jobs if job.state == State.READY]
    announce(connection, {job.queue for job in ready})
    signal_enqueued(alias, ready)


def export_jobs(jobs: JobQuerySet, write: Callable[[Iterable[Job]], None]) -> Iterator[int]:
    """Lock jobs in batches, pass them to `write`, and delete them; yield the size of each batch."""
    dialect = sql.dialect(connections[jobs.db])

    def load(ids: list[int]) -> Iterator[Job]:
        for start in range(0, len(ids), LOADED_AT_ONCE):
            yield from dialect.with_ids(jobs, ids[start : start + LOADED_AT_ONCE]).order_by("pk")

    def move(ids: list[int]) -> int:
        if dialect.has_single_writer:
            # Only a write takes the lock there.
            dialect.update(jobs, ids, {"fence": F("fence")})
        write(load(ids))
        return endings.delete(jobs, ids)

    for ids, _ in batches(jobs):
        yield repeated(jobs.db, partial(dialect.change_locked, jobs, ids, move))
