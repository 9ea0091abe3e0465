"""Stores new batches, and lets members join a closed one without being missed.

A transaction that adds a member to a closed batch holds a shared lock on the batch's record. A
round must lock that record before it lets dependants pass, so they wait for the commit.
"""

from __future__ import annotations

from collections.abc import Collection

from django.db import connections
from django.db.models import F

from ... import sql
from ...models import Batch, BatchRecord, Job, State, Ticket
from ...models.tickets import BATCH_PREFIX


def save(batch: Batch) -> None:
    """Insert the record of a new batch, in the caller's transaction, unless it is there."""
    if batch.created and not batch.in_block:
        _insert(batch)


def _insert(batch: Batch) -> None:
    record = BatchRecord(id=batch.id, name=batch.name, subject=batch.subject)
    BatchRecord.objects.using(batch.alias).bulk_create([record], ignore_conflicts=True)


def join(batch: Batch) -> bool:
    """Return whether a closed batch accepts a member. If so, its dependants wait for the commit."""
    connection = connections[batch.alias]
    version = BatchRecord.objects.using(batch.alias).filter(pk=batch.id).values_list("version")
    locked = sql.dialect(connection).read_shared(version)
    if not locked:
        _insert(batch)
    elif locked != list(version.all()):
        # A round has run since this transaction's snapshot, in which a member may seem to run.
        return False
    running = Job.objects.using(batch.alias).filter(state=State.LEASED).values("pk")
    # In any state: a requeued member can start before a round has updated its ticket.
    return batch.tickets.filter(state__in=Ticket.MEMBER_STATES, job__in=running).exists()


def lock_batches(alias: str, gates: Collection[str]) -> set[str]:
    """Lock the batches among these gates for a round; return those that are being joined."""
    ids = [gate.removeprefix(BATCH_PREFIX) for gate in gates if gate.startswith(BATCH_PREFIX)]
    if not ids:
        return set()
    records, features = BatchRecord.objects.using(alias), connections[alias].features
    found = records.filter(pk__in=ids).values_list("pk", flat=True)
    locked = set(found.select_for_update(skip_locked=features.has_select_for_update_skip_locked))
    for pk in locked:
        # One at a time: with a list, MySQL may scan a small table and wait for other rows.
        records.filter(pk=pk).update(version=F("version") + 1)
    busy = set(found) - locked if len(locked) < len(ids) else set()
    return {f"{BATCH_PREFIX}{pk}" for pk in busy}
