"""Saves the progress that handlers report.

A report is written at once, unless it can be left to the job's worker and one of these applies:

- The handler is in a transaction. The report would be invisible there, and its lock on the job's
  row would block renewals and cancellations until the commit.
- The write has failed because of a lock, a timeout or a READ ONLY transaction.
- The handler's connection is busy with a statement such as COPY.
- The handler's connection is lost or refused. An error would make the job repeat its work.
- It comes from a library's thread: one that the worker doesn't manage, and that has no connection.
  Such threads connect at most once per CHECK_EVERY, to check the lease and write their report.

The worker's renewer writes the remaining reports at its next tick, or in the last two cases with a
renewal. `settle.apply` writes whatever is left when the job ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, nullcontext, suppress

from django.db import (
    DataError,
    Error,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connections,
)
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import compat, sql
from ..db.clock import monotonic
from ..models import Job
from ..sql.optional_tables import savepoint_if_atomic
from .conflicts import despite_cursor
from .moves import PROGRESS, skipping

# A fraction and a note.
Report = tuple[float, str]
# Seconds between two connections of a library's threads.
CHECK_EVERY = 1.0


class Deferred:
    """Passes the reports of one attempt to its worker."""

    # The handler's newest report.
    newest: Report | None = None
    # The last report that `save` has written.
    saved: Report | None = None
    # False once the worker, or a library's thread, has found that the lease has ended.
    is_held = True
    # When a library's thread may connect again.
    next_check = 0.0
    # Whether the worker writes the report only with a renewal or the outcome. The handler may have
    # begun a transaction with one snapshot, whose ack fails if another session writes the row.
    waits_for_renewal = False

    def __init__(self, is_managed_thread: Callable[[], bool]) -> None:
        # Returns whether the worker cleans up the calling thread's connections.
        self.is_managed_thread = is_managed_thread
        # A process that the handler forks must write its reports itself.
        self.pid = os.getpid()

    def leave(self, report: Report, *, waits_for_renewal: bool = False) -> None:
        """Leave a report to the worker."""
        # Set first, since the worker's thread may find the report at any moment.
        self.waits_for_renewal = waits_for_renewal
        self.newest = report


def record(alias: str, job: Job, report: Report) -> bool:
    """Write a report, or leave it to the worker; return whether the job is still held."""
    connection = connections[alias]
    deferred = job.deferred_progress
    if deferred is None:
        return _record_without_worker(connection, job, report)
    is_library_thread = connection.connection is None and not deferred.is_managed_thread()
    # Nothing else would close the connection of a library's thread, or return it to the pool.
    with closing(connection) if is_library_thread else nullcontext():
        if deferred.pid != os.getpid():
            return _record_without_worker(connection, job, report)
        if is_library_thread:
            return _record_from_library(connection, job, report)
        return _record_despite_outage(connection, job, report)


def _record_without_worker(connection: BaseDatabaseWrapper, job: Job, report: Report) -> bool:
    if sql.dialect(connection).in_statement(connection):
        return True
    return despite_cursor(_write, connection, job, report)


def _record_from_library(connection: BaseDatabaseWrapper, job: Job, report: Report) -> bool:
    deferred: Deferred = job.deferred_progress
    deferred.leave(report, waits_for_renewal=True)
    if deferred.is_held and monotonic() >= deferred.next_check:
        # Set first, so that other threads don't connect while this one waits for the server.
        deferred.next_check = monotonic() + CHECK_EVERY
        # After an error, the report stays with the worker.
        with suppress(Error):
            if not _is_held(connection.alias, job):
                deferred.is_held = False
            elif _can_write_beside_handler(connection):
                save(connection.alias, [job])
    return deferred.is_held


def _can_write_beside_handler(connection: BaseDatabaseWrapper) -> bool:
    # The handler may be waiting for this thread in a transaction. The write would wait for its
    # lock on SQLite, and make its ack fail under REPEATABLE READ.
    dialect = sql.dialect(connection)
    return not (dialect.is_write_locked(connection) or dialect.has_one_snapshot(connection))


def _record_despite_outage(connection: BaseDatabaseWrapper, job: Job, report: Report) -> bool:
    try:
        return _record(connection, job, report)
    except (InterfaceError, OperationalError):
        # A transaction has failed with its connection, so the handler can't go on.
        if connection.in_atomic_block or (connection.connection and not connection.autocommit):
            raise
    # A broken connection stays open. Otherwise, the handler's next query would silently run in a
    # new session, without the locks and settings of the old one.
    deferred: Deferred = job.deferred_progress
    deferred.leave(report, waits_for_renewal=True)
    return deferred.is_held


def _record(connection: BaseDatabaseWrapper, job: Job, report: Report) -> bool:
    deferred = job.deferred_progress
    if sql.dialect(connection).in_statement(connection):
        # A transaction's isolation level can't be queried now, so its report is dropped.
        if not compat.in_transaction(connection):
            deferred.leave(report)
        return True
    if not _should_defer(connection):
        supersede(job, report)
        try:
            with savepoint_if_atomic(connection.alias):
                return despite_cursor(_write, connection, job, report)
        except Error as error:
            if connection.needs_rollback or not _may_work_later(connection, error):
                raise
    deferred.leave(report)
    return _is_held(connection.alias, job)


def _is_held(alias: str, job: Job) -> bool:
    return Job.objects.using(alias).filter(pk=job.id, fence=job.lease_fence).exists()


def _should_defer(connection: BaseDatabaseWrapper) -> bool:
    # The worker's write would wait for this transaction on SQLite, and under REPEATABLE READ it
    # would make a later ack or checkpoint fail.
    dialect = sql.dialect(connection)
    return compat.in_transaction(connection) and not (
        dialect.has_single_writer or dialect.in_writable_snapshot(connection)
    )


def _may_work_later(connection: BaseDatabaseWrapper, error: Error) -> bool:
    if sql.dialect(connection).is_conflict(error):
        return True
    return isinstance(error, OperationalError) and connection.is_usable()


def _write(connection: BaseDatabaseWrapper, job: Job, report: Report) -> bool:
    row = (job.id, job.lease_fence, *report)
    return bool(sql.dialect(connection).move(connection, PROGRESS, [row]))


def supersede(job: Job, report: Report) -> None:
    """Keep the worker from writing an older report over one that the handler's thread writes."""
    if unsaved([job]):
        job.deferred_progress.newest = report


def unsaved(jobs: Iterable[Job]) -> list[Job]:
    """Return the jobs whose newest report the worker has yet to write."""
    return [job for job in jobs if (one := job.deferred_progress) and one.newest is not one.saved]


def save(alias: str, jobs: Sequence[Job], *, skip_locked: bool = True) -> set[int]:
    """Write the jobs' newest reports; return the ids of those that are locked or no longer held."""
    connection = connections[alias]
    reports = [(job, job.deferred_progress.newest) for job in jobs]
    rows = [(job.id, job.lease_fence, *report) for job, report in reports]
    move = skipping(PROGRESS) if skip_locked else PROGRESS
    try:
        with savepoint_if_atomic(alias):
            written = sql.dialect(connection).move(connection, move, rows)
    except (DataError, IntegrityError, UnicodeError):
        # The character set lacks a character of a note. That must not block the job's outcome.
        rows = [(*row, note.encode("ascii", "replace").decode()) for *row, note in rows]
        written = sql.dialect(connection).move(connection, move, rows)
    for job, report in reports:
        # A transaction may yet be rolled back.
        if job.id in written and not connection.in_atomic_block:
            job.deferred_progress.saved = report
    return {job.id for job in jobs} - written
