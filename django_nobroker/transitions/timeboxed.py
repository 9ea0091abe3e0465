"""Changes to many jobs, in portions short enough for a web request.

A witness gets each chunk of jobs as they were, in the transaction that changes them. A job that no
longer matches when its chunk comes is left alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from django.db import connections

from .. import sql
from ..db.clock import monotonic
from ..models import Job, JobQuerySet, State
from ..sql.refusals import explaining_references
from . import operate, selection
from .conflicts import retry_on_conflict
from .gates.withholding import Withholding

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

# Seconds within which a browser usually asks for the next portion.
NEXT_PORTION_WITHIN = 3.0

Change = Callable[[JobQuerySet], Any]
Witness = Callable[[Sequence[Job]], None]


class Portion(NamedTuple):
    """A portion: how many jobs it changed, the last id it reached, and whether it was the last."""

    changed: int
    after: int
    is_over: bool


def change_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Portion:
    """Change jobs in chunks, in the order of their ids from `after` on, until the time is up.

    It changes at least one chunk, so that any series of portions ends.
    """
    until = monotonic() + seconds
    jobs, changed = jobs.for_write(), 0
    for chunk, is_last in operate.chunks(jobs, after):
        with explaining_references():
            changed += change_chunk(jobs, list(chunk), change, witness)
        after = max(chunk)
        if monotonic() >= until:
            return Portion(changed, after, is_last)
    return Portion(changed, after, is_over=True)


def cancel_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Portion:
    """Cancel jobs as `change_for` would, and withhold the blocked ones until the next portion."""
    left = jobs.for_write().filter(pk__gt=after)
    with Withholding(left.db) as withholding:
        if left[operate.CHUNK :].exists():
            withholding.add(left)
        step = change_for(seconds, jobs, change, witness, after=after)
        withholding.linger = 0.0 if step.is_over else NEXT_PORTION_WITHIN
    return step


def requeue_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Portion:
    """Requeue jobs as `change_for` would, then those that came before what they wait for."""
    until = monotonic() + seconds
    step = change_for(seconds, jobs, change, witness, after=after)
    left = jobs.filter(state=State.CANCELLED, gated=True)
    while step.is_over and (more := change_for(math.inf, left, change, witness).changed):
        step = Portion(step.changed + more, step.after, is_over=monotonic() < until)
    return step


def change_chunk(jobs: JobQuerySet, ids: Sequence[int], change: Change, witness: Witness) -> int:
    """Change the jobs with these IDs that still match, and return the count."""
    jobs = jobs.for_write()
    dialect = sql.dialect(connections[jobs.db])

    def work(held: list[int]) -> int:
        dialect.take_write_lock(connections[jobs.db])
        before = list(dialect.with_ids(jobs, held).order_by("pk").only(*WITNESSED)) if held else []
        chunk = Job.objects.using(jobs.db).filter(pk__in=[job.pk for job in before])
        if before and (count := change(chunk)) is not None and count < len(before):
            states = dict(chunk.values_list("pk", "state"))
            before = [job for job in before if states.get(job.pk) != job.state]
        if before:
            witness(before)
        return len(before)

    return retry_on_conflict(jobs.db, partial(selection.change_locked, jobs, ids, work))
