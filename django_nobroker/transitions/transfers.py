"""Jobs that come from another queue system with their history, or leave for one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from django.db import connections

from .. import conf, sql
from ..models import Job, JobQuerySet, State
from . import endings
from .conflicts import retry_on_conflict
from .enqueue import signal_enqueued
from .gates.inbox import blocked_time
from .gates.issuing import Issuer
from .notifications import announce
from .operate import chunks
from .selection import change_locked

# Payloads can be large, so an export loads only this many at once.
LOADED_AT_ONCE = 50


def check_import(alias: str, queue: str, text: str) -> None:
    """Raise NobrokerError if `import_jobs` would refuse this payload."""
    connection = connections[alias]
    sql.dialect(connection).refuse_large(connection, text, "payload")
    _issuer(alias, queue, text)


def _issuer(alias: str, queue: str, text: str) -> Issuer | None:
    gates = conf.current().options(queue).gates
    if not gates:
        return None
    return Issuer(alias, gates, sql.NewJobs({"queue": queue, "task": ""}), [text])


def import_jobs(alias: str, jobs: Sequence[Job]) -> None:
    """Insert ready or dead jobs with the GATES of their queue, in the caller's transaction."""
    connection = connections[alias]
    gated = [(job, one) for job in jobs if (one := _issuer(alias, job.queue, job.payload_text))]
    for job, _ in gated:
        job.gated = True
        if job.state == State.READY:
            job.available_at = blocked_time(job.available_at)
    if connection.features.can_return_rows_from_bulk_insert:
        Job.objects.using(alias).bulk_create(jobs)
    else:
        # Tickets and receivers need the ids.
        for job in jobs:
            job.save(using=alias, force_insert=True)
    for job, issuer in gated:
        issuer.issue([job])
    ready = [job for job in jobs if job.state == State.READY]
    announce(connection, {job.queue for job in ready})
    signal_enqueued(alias, ready)


def export_jobs(jobs: JobQuerySet, write: Callable[[Iterable[Job]], None]) -> Iterator[int]:
    """Lock jobs in chunks, pass them to `write`, and delete them; yield the size of each chunk."""
    dialect = sql.dialect(connections[jobs.db])

    def load(ids: list[int]) -> Iterator[Job]:
        for start in range(0, len(ids), LOADED_AT_ONCE):
            yield from dialect.with_ids(jobs, ids[start : start + LOADED_AT_ONCE]).order_by("pk")

    def move(ids: list[int]) -> int:
        dialect.take_write_lock(connections[jobs.db])
        write(load(ids))
        return endings.delete(jobs, ids)

    for ids, _ in chunks(jobs):
        yield retry_on_conflict(jobs.db, partial(change_locked, jobs, list(ids), move))
