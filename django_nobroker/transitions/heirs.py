"""Lets a duplicate take the place of a waiting survivor that is removed by its subject.

A survivor stands for the calls of all its duplicates, and those of other subjects are still wanted.
One of them, the *heir*, becomes their survivor in the same transaction.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import NamedTuple

from django.db import connections
from django.db.models import Exists, OuterRef, Q

from .. import sql
from ..models import Job, JobQuerySet, State, Step, Ticket
from ..values.chunks import chunked
from . import duplicates
from .gates import members
from .unwanted import IS_MARKED


class Succession(NamedTuple):
    """A survivor as it was before its removal, its heir, and its other wanted duplicates."""

    survivor: Job
    heir: int
    others: list[int]


def find(removed: JobQuerySet, locked: list[int]) -> list[Succession]:
    """Return the successions of these locked jobs, which are about to be removed.

    `removed` has all jobs, in any state, with the subjects that are being removed.
    """
    connection = connections[removed.db]
    dialect = sql.dialect(connection)
    dialect.take_write_lock(connection)
    tickets = Ticket.objects.using(removed.db).filter(kind=Ticket.Kind.UNIQUE)
    if not (keys := dict(tickets.filter(job__in=locked).values_list("job", "gate"))):
        return []
    # A job that is running, or has checkpoints, has done work that a duplicate would repeat.
    has_checkpoints = Q(Exists(Step.objects.filter(job=OuterRef("pk"))), started_at__isnull=False)
    idle = removed.filter(~has_checkpoints, state=State.READY, leased_at=None)
    columns = "state", "gated", "priority", "available_at", "expires_at"
    survivors = {job.pk: job for job in dialect.with_ids(idle, [*keys]).only(*columns)}
    sharing = tickets.filter(gate__in={keys[pk] for pk in survivors}).values_list("job", flat=True)
    merged = defaultdict(list)
    wanted = _wanted_duplicates(removed, sorted(set(sharing) - {None, *survivors}))
    for pk, survivor in sorted(duplicates.survivors(removed.db, wanted).items()):
        merged[survivor].append(pk)
    return [_succession(job, merged[pk]) for pk, job in survivors.items() if merged[pk]]


def _wanted_duplicates(removed: JobQuerySet, ids: list[int]) -> set[int]:
    dialect = sql.dialect(connections[removed.db])
    merged = Job.objects.using(removed.db).filter(~IS_MARKED, merged_into__isnull=False)
    wanted: set[int] = set()
    for chunk in chunked(ids, duplicates.CHUNK):
        wanted.update(dialect.with_ids(merged, chunk).values_list("pk", flat=True))
        wanted.difference_update(dialect.with_ids(removed, chunk).values_list("pk", flat=True))
    return wanted


def _succession(survivor: Job, wanted: list[int]) -> Succession:
    # As when they were merged: debouncing keeps the newest job, and otherwise the oldest stays.
    heir = wanted[-1] if wanted[-1] < survivor.pk else wanted[0]
    return Succession(survivor, heir, [pk for pk in wanted if pk != heir])


def prepare(alias: str, succession: Succession) -> None:
    """Give an heir the survivor's terms, duplicates and dependants. The caller then restores it."""
    survivor, heir, others = succession
    dialect = sql.dialect(connections[alias])
    merged = Job.objects.using(alias).filter(merged_into__isnull=False)

    def update(ids: list[int], **values: object) -> None:
        change = partial(dialect.update, merged, values=values)
        dialect.change_locked(merged, ids, change, reads_other_jobs=False)

    update(
        [heir],
        priority=survivor.priority,
        available_at=survivor.due_at,
        expires_at=survivor.expires_at,
    )
    for chunk in chunked(others, duplicates.CHUNK):
        update(chunk, merged_into=heir)
    members.hand_over(alias, survivor.pk, heir)
