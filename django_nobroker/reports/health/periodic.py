"""Checks of the periodic jobs."""

from __future__ import annotations

from collections.abc import Iterator

from ... import conf
from .. import schedules
from . import stalls
from .facts import Facts
from .findings import Finding, Kind


def not_running(facts: Facts) -> Iterator[Finding]:
    """Find the schedules that are late or keep being skipped, and conflicting settings."""
    late, skipping = schedules.late_and_skipping(facts.presence)
    yield from (Finding(Kind.LATE, name=name) for name in late)
    yield from (Finding(Kind.SKIPPING, name=name) for name in skipping)
    if schedules.has_conflict(facts.alias):
        yield Finding(Kind.PERIODIC_CONFLICT)


def not_scheduled(facts: Facts) -> Iterator[Finding]:
    """Find the entries of PERIODIC that no worker has stored."""
    alias, presence = facts.alias, facts.presence
    # With workers running, a missing entry only means that this process was deployed first.
    if presence.identities or not (names := [one.name for one in schedules.pending(alias)]):
        return
    grace = conf.current().defaults.tolerated_absence
    is_restarting = schedules.was_applied_within(alias, grace) or stalls.has_progress(alias, grace)
    kind = Kind.AWAITING_SCHEDULE if is_restarting or presence.is_silenced else Kind.UNSCHEDULED
    yield from (Finding(kind, name=name) for name in names)
