"""Checks for single jobs that hang, or that hold up others."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any

from ... import conf
from ...models import Job, State
from .. import gates
from . import hangs
from .facts import Facts
from .findings import Finding
from .kinds import Kind


def dead_blockers(facts: Facts) -> Iterator[Finding]:
    """Find the dead jobs that others wait for. The count is that of all their waiters."""
    if facts.blocked and (ids := gates.dead_blockers(facts.alias)):
        count = gates.count_behind_dead(facts.alias, ids)
        figures = {"jobs": count, "or_more": count == gates.MOST_COUNTED}
        # The ticket of a job that was retried is dead until a worker has run a round.
        dead = [job for job in _read(facts, ids) if job.state == State.DEAD]
        yield from (_about(job, Kind.DEAD_BLOCKER, **figures) for job in dead)


def hung(facts: Facts) -> Iterator[Finding]:
    """Find the jobs without progress that others wait for."""
    holders, parents = facts.hung
    for job in _read(facts, {*holders, *parents}):
        yield _about(job, Kind.HUNG_HOLDER if job.pk in holders else Kind.HUNG_DEPENDENCY)


def long_runs(facts: Facts) -> Iterator[Finding]:
    """Find the jobs without progress that no time limit will end."""
    if facts.has_long_runs:
        for job in hangs.without_time_limit(facts.presence, may_import=facts.may_import):
            yield _about(job, Kind.LONG_RUN)


def _read(facts: Facts, ids: Collection[int]) -> Iterable[Job]:
    columns = ("queue", "task", "state", "leased_at", "finished_at")
    return Job.objects.using(facts.alias).only(*columns).in_bulk(ids).values()


def _about(job: Job, kind: Kind, **figures: Any) -> Finding:
    task, since = (
        conf.current().task_or_handler(job.task, job.queue),
        job.finished_at or job.leased_at,
    )
    return Finding(kind, job.queue, task, job.pk, since=since, figures=figures)
