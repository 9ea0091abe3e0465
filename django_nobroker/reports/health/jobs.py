"""Checks for single jobs that hang, or that hold up others."""

from __future__ import annotations

from collections.abc import Iterator

from .. import gates
from . import hangs
from .facts import Facts
from .findings import Finding, Kind


def dead_blockers(facts: Facts) -> Iterator[Finding]:
    """Find the dead jobs that others wait for. The count is that of all their waiters."""
    if facts.blocked and (ids := gates.dead_blockers(facts.alias)):
        count = gates.count_behind_dead(facts.alias, ids)
        figures = {"jobs": count, "or_more": count == gates.MOST_COUNTED}
        yield from (Finding(Kind.DEAD_BLOCKER, job=pk, figures=figures) for pk in ids)


def hung(facts: Facts) -> Iterator[Finding]:
    """Find the jobs without progress that others wait for."""
    holders, parents = facts.hung
    for pk in sorted({*holders, *parents}):
        yield Finding(Kind.HUNG_HOLDER if pk in holders else Kind.HUNG_DEPENDENCY, job=pk)


def long_runs(facts: Facts) -> Iterator[Finding]:
    """Find the jobs without progress that no time limit will end."""
    if facts.has_long_runs:
        for job in hangs.without_time_limit(facts.presence, may_import=facts.may_import):
            yield Finding(Kind.LONG_RUN, job.queue, job=job.pk)
