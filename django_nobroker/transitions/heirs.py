"""Lets a duplicate take the place of a waiting survivor that is removed by its subject.

A survivor stands for the calls of all its duplicates, and those of other subjects are still wanted.
One of them, the *heir*, becomes their survivor in the same transaction. The next round gives it
what waits for those duplicates. What waits for the removed job itself is cancelled as usual.
"""

from __future__ import annotations

import time
from collections import defaultdict
from functools import partial
from itertools import chain
from typing import NamedTuple

from django.db import connections
from django.db.models import Exists, OuterRef, Q

from .. import sql
from ..db.clock import Now, monotonic
from ..models import Job, JobQuerySet, State, Step, Ticket
from ..values.chunks import chunked
from . import duplicates
from .unwanted import IS_MARKED, mark

# Seconds to wait for duplicates that another transaction has locked.
LOCK_WAIT = 0.5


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
    if not (keys := _keys(removed.db, locked)):
        return []
    # A job that is running, or has checkpoints, has done work that a duplicate would repeat.
    has_checkpoints = Q(Exists(Step.objects.filter(job=OuterRef("pk"))), started_at__isnull=False)
    idle = removed.filter(~has_checkpoints, state=State.READY, leased_at=None)
    columns = "state", "gated", "priority", "available_at", "expires_at"
    survivors = {job.pk: job for job in dialect.with_ids(idle, [*keys]).only(*columns)}
    merged = _duplicates(removed.db, {pk: keys[pk] for pk in survivors}, but=removed)
    free = _lock(removed.db, sorted(chain(*merged.values())))
    merged = {pk: [one for one in wanted if one in free] for pk, wanted in merged.items()}
    return [_succession(survivors[pk], wanted) for pk, wanted in merged.items() if wanted]


def _lock(alias: str, ids: list[int]) -> set[int]:
    """Lock those of these duplicates that are still wanted, and return them.

    A worker locks one only briefly. A longer lock is taken for the removal of its own subject,
    and waiting for that could deadlock.
    """
    dialect, free = sql.dialect(connections[alias]), set[int]()
    is_alive = Q(expires_at=None) | Q(expires_at__gt=Now())
    wanted = Job.objects.using(alias).filter(~IS_MARKED, is_alive, merged_into__isnull=False)

    def collect(locked: list[int]) -> int:
        free.update(dialect.with_ids(wanted, locked).values_list("pk", flat=True))
        return 0

    until = monotonic() + LOCK_WAIT
    while True:
        left: list[int] = []
        for chunk in chunked(ids, duplicates.CHUNK):
            dialect.change_locked(wanted, chunk, collect, skip_locked=True, reads_other_jobs=False)
            if missed := sorted(set(chunk) - free):
                left += dialect.with_ids(wanted, missed).values_list("pk", flat=True)
        if not (ids := left) or monotonic() > until:
            return free
        time.sleep(LOCK_WAIT / 50)


def release(alias: str, ids: list[int]) -> None:
    """Mark the duplicates of done jobs that will run again. Their calls have had their run."""
    merged = Job.objects.using(alias).filter(merged_into__isnull=False)
    served = sorted(chain(*_duplicates(alias, _keys(alias, ids)).values()))
    for chunk in chunked(served, duplicates.CHUNK):
        sql.dialect(connections[alias]).change_locked(
            merged, chunk, partial(mark, merged), reads_other_jobs=False
        )


def _keys(alias: str, ids: list[int]) -> dict[int, str]:
    tickets = Ticket.objects.using(alias).filter(kind=Ticket.Kind.UNIQUE, job__in=ids)
    return dict(tickets.values_list("job", "gate"))


def _duplicates(
    alias: str, keys: dict[int, str], but: JobQuerySet | None = None
) -> dict[int, list[int]]:
    """Return the sorted IDs of the wanted duplicates of each job with a key that has any."""
    dialect = sql.dialect(connections[alias])
    tickets = Ticket.objects.using(alias).filter(kind=Ticket.Kind.UNIQUE, gate__in={*keys.values()})
    sharing = set(tickets.values_list("job", flat=True)) - {None, *keys}
    merged = Job.objects.using(alias).filter(~IS_MARKED, merged_into__isnull=False)
    wanted: set[int] = set()
    for chunk in chunked(sorted(sharing), duplicates.CHUNK):
        wanted.update(dialect.with_ids(merged, chunk).values_list("pk", flat=True))
        if but is not None:
            wanted.difference_update(dialect.with_ids(but, chunk).values_list("pk", flat=True))
    found = defaultdict(list)
    for pk, survivor in sorted(duplicates.survivors(alias, wanted).items()):
        if survivor in keys:
            found[survivor].append(pk)
    return found


def _succession(survivor: Job, wanted: list[int]) -> Succession:
    # As when they were merged: debouncing keeps the newest job, and otherwise the oldest stays.
    heir = wanted[-1] if wanted[-1] < survivor.pk else wanted[0]
    return Succession(survivor, heir, [pk for pk in wanted if pk != heir])


def prepare(alias: str, succession: Succession) -> None:
    """Give an heir the survivor's terms and duplicates. The caller then restores it."""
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
