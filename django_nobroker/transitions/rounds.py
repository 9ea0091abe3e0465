"""Changes to many jobs, in rounds short enough for a web request.

A witness gets each batch of jobs as they were, in the transaction that changes them. A job that no
longer matches when its batch comes is left alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from django.db import connections

from .. import sql
from ..clock import monotonic
from ..models import Job, JobQuerySet
from .operate import batches
from .repeats import repeated

# The columns that a witness gets.
WITNESSED = (
    "queue",
    "task",
    "job_id",
    "state",
    "priority",
    "attempts",
    "max_attempts",
    "available_at",
    "error_class",
    "unknown_since",
)

Change = Callable[[JobQuerySet], Any]
Witness = Callable[[Sequence[Job]], None]


class Round(NamedTuple):
    """A round: how many jobs it changed, the last id it reached, and whether it was the last."""

    changed: int
    after: int
    is_over: bool


def change_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Round:
    """Change jobs in batches, in the order of their ids from `after` on, until the time is up.

    It changes at least one batch, so that any series of rounds ends.
    """
    until = monotonic() + seconds
    jobs, changed = jobs.for_write(), 0
    for batch, is_last in batches(jobs, after):
        changed += change_batch(jobs, list(batch), change, witness)
        after = max(batch)
        if monotonic() >= until:
            return Round(changed, after, is_last)
    return Round(changed, after, is_over=True)


def change_batch(jobs: JobQuerySet, ids: Sequence[int], change: Change, witness: Witness) -> int:
    """Change the jobs with these IDs that still match, and return the count."""
    jobs = jobs.for_write()
    dialect = sql.dialect(connections[jobs.db])

    def work(held: list[int]) -> int:
        before = list(dialect.with_ids(jobs, held).order_by("pk").only(*WITNESSED)) if held else []
        if before:
            change(Job.objects.using(jobs.db).filter(pk__in=[job.pk for job in before]))
            witness(before)
        return len(before)

    return repeated(jobs.db, partial(dialect.change_locked, jobs, ids, work))
