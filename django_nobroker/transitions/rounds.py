"""Changes to many jobs, in rounds short enough for a web request.

A witness gets each batch of jobs as they were, in the transaction that changes them. A job that no
longer matches when its batch comes is left alone.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

from django.db import connections

from .. import sql
from ..clock import monotonic
from ..models import Job, JobQuerySet, State
from . import operate
from .gates import members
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

# How many times the usual length a round may take to cancel blocked jobs.
BLOCKED_FACTOR = 4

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
    for batch, is_last in operate.batches(jobs, after):
        changed += change_batch(jobs, list(batch), change, witness)
        after = max(batch)
        if monotonic() >= until:
            return Round(changed, after, is_last)
    return Round(changed, after, is_over=True)


def cancel_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Round:
    """Cancel jobs as `change_for` would, but the blocked ones first, as `operate.cancel` does.

    They get more time, because one of them may start between two rounds. They go from the highest
    id down, so that none has lost its predecessors if that time is up too.
    """
    until, blocked_until = monotonic() + seconds, monotonic() + seconds * BLOCKED_FACTOR
    blocked = jobs.blocked().filter(pk__gt=after)
    newest = blocked.order_by("-pk").values_list("pk", flat=True)

    def cancel_blocked() -> Round:
        changed, ids = 0, first
        with members.without_rounds(jobs.db) if len(ids) > operate.BATCH else nullcontext():
            while ids:
                batch, ids = ids[: operate.BATCH], ids[operate.BATCH :]
                changed += change_batch(blocked, batch, change, witness)
                ids = ids or list(newest.filter(pk__lt=batch[-1])[: operate.READ_AHEAD])
                if ids and monotonic() >= blocked_until:
                    break
        return Round(changed, after, is_over=not ids)

    first = list(newest[: operate.READ_AHEAD])
    if not (step := repeated(jobs.db, cancel_blocked)).is_over:
        return step
    rest = change_for(until - monotonic(), jobs, change, witness, after=after)
    return rest._replace(changed=step.changed + rest.changed)


def requeue_for(
    seconds: float, jobs: JobQuerySet, change: Change, witness: Witness, *, after: int = 0
) -> Round:
    """Requeue jobs as `change_for` would, then those that came before what they wait for."""
    until = monotonic() + seconds
    step = change_for(seconds, jobs, change, witness, after=after)
    left = jobs.filter(state=State.CANCELLED, gated=True)
    while step.is_over and (more := change_for(math.inf, left, change, witness).changed):
        step = Round(step.changed + more, step.after, is_over=monotonic() < until)
    return step


def change_batch(jobs: JobQuerySet, ids: Sequence[int], change: Change, witness: Witness) -> int:
    """Change the jobs with these IDs that still match, and return the count."""
    jobs = jobs.for_write()
    dialect = sql.dialect(connections[jobs.db])

    def work(held: list[int]) -> int:
        before = list(dialect.with_ids(jobs, held).order_by("pk").only(*WITNESSED)) if held else []
        batch = Job.objects.using(jobs.db).filter(pk__in=[job.pk for job in before])
        if before and (count := change(batch)) is not None and count < len(before):
            states = dict(batch.values_list("pk", "state"))
            before = [job for job in before if states.get(job.pk) != job.state]
        if before:
            witness(before)
        return len(before)

    return repeated(jobs.db, partial(dialect.change_locked, jobs, ids, work))
