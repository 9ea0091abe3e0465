"""Checks of each queue.

They judge outcomes (see `stalls`), so they also report failures whose cause is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator

from ... import conf
from .. import gates
from . import stalls
from .facts import Facts
from .findings import Finding, Kind


def without_worker(facts: Facts) -> Iterator[Finding]:
    """Find the queues with due jobs and no worker."""
    for queue, is_overdue in stalls.without_worker(facts.presence, facts.heads).items():
        kind = Kind.NO_HTTP_WORKER if conf.current().has_http_workers(queue) else Kind.NO_WORKER
        yield waiting_in(facts, queue, kind if is_overdue else Kind.AWAITING_WORKER)


def stopping(facts: Facts) -> Iterator[Finding]:
    """Find the queues with due jobs whose workers start no more."""
    for queue, jobs in facts.waiting.items():
        if jobs.seconds is not None and facts.presence.all_are_stopping(queue):
            yield waiting_in(facts, queue, Kind.STOPPING)


def stalled(facts: Facts) -> Iterator[Finding]:
    """Find the queues with due jobs and no progress for MAX_WAIT."""
    return (waiting_in(facts, queue, Kind.STALLED) for queue in facts.stalled)


def expired_leases(facts: Facts) -> Iterator[Finding]:
    """Find the queues with jobs that should have been recovered."""
    queues = {name for name, one in facts.leases.items() if one["has_expired"]}
    if queues and (active := queues.difference(facts.controls)):
        for queue in active.intersection(stalls.with_expired_leases(facts.presence)):
            is_locked = facts.presence.is_silenced
            yield Finding(Kind.LOCKED_TOO_LONG if is_locked else Kind.EXPIRED_LEASE, queue)


def unadmitted(facts: Facts) -> Iterator[Finding]:
    """Find the queues with blocked jobs that no worker admits."""
    if not facts.blocked or facts.presence.is_silenced:
        return
    if gates.is_admission_overdue(facts.alias, min(map(facts.presence.grace, facts.blocked))):
        yield from (Finding(Kind.UNADMITTED, queue) for queue in facts.blocked)


def failing(facts: Facts) -> Iterator[Finding]:
    """Find the queues in which jobs run, but none succeeds."""
    for queue, pk in facts.failing_queues.items():
        yield Finding(Kind.FAILING_QUEUE, queue, job=pk)


def waiting_in(facts: Facts, queue: str, kind: Kind) -> Finding:
    """Return a finding about the due jobs of a queue."""
    finding = Finding(kind, queue)
    if head := facts.heads.get(queue):
        finding.job, finding.since = head.id, head.since
    return finding
