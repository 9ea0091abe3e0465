"""How many jobs are in each state, at a cost that doesn't grow with the table.

Every count reads a limited part of an index, and says whether there may be more.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Case, Value, When

from ... import sql
from ...clock import Now
from ...models import Attempt, Job, JobQuerySet, State
from ...models.membership import Among
from ...sql.counting import BLOCKED_RANGE, DELAYED_RANGES
from .states import HAS_FAILED, Status, stored_as

MOST = 1000
MOST_DEAD = 10_000
WAITING = (Status.READY, Status.SCHEDULED, Status.RETRYING, Status.BLOCKED)
_LANE = ("queue", "priority", "lease_losses")


class JobCount(NamedTuple):
    """A number of jobs, and whether there may be more."""

    jobs: int
    or_more: bool = False


def in_state(jobs: JobQuerySet, state: State) -> JobCount:
    """Count the running jobs, or those in a final state."""
    most = MOST_DEAD if state == State.DEAD else MOST
    # Sorting by an index keeps the planner from scanning the table for the first matches.
    order = () if state == State.LEASED else ("-finished_at", "-id")
    return _up_to(most, jobs.filter(stored_as([state])).order_by(*order))


def waiting(jobs: JobQuerySet) -> dict[Status, JobCount]:
    """Count the jobs in each WAITING status. As in the lists, a retry that is due is also ready."""
    ready = jobs.filter(stored_as([State.READY])).order_by(*_LANE, "available_at", "id")
    place = Case(
        When(available_at__lte=Now(), then=Value(Status.READY.value)),
        When(BLOCKED_RANGE, then=Value(Status.BLOCKED.value)),
        default=Value(Status.SCHEDULED.value),
    )
    has_failed = Case(When(HAS_FAILED, then=True), default=False)
    rows = list(ready.values_list(place, has_failed)[: MOST + 1])
    is_cut = len(rows) > MOST
    # A backlog is counted for the whole table, which a project may not let this user see.
    if is_cut and not jobs.query.where:
        return _backlog(jobs.db)
    rows = rows[:MOST]
    counts = Counter(name for name, failed in rows if not failed or name != Status.SCHEDULED)
    counts[Status.RETRYING] = sum(failed for _, failed in rows)
    return {status: JobCount(counts[status], is_cut) for status in WAITING}


def _backlog(alias: str) -> dict[Status, JobCount]:
    """Count each status by itself, so that the backlog of one doesn't hide the others."""
    lanes = sql.dialect(connections[alias]).lanes(connections[alias])
    # Given the first columns of the lane index, the database seeks to a range of times in it.
    in_lanes = {f"{name}__in": {getattr(lane, name) for lane in lanes} for name in _LANE}
    jobs = Job.objects.using(alias).order_by()
    ready = jobs.filter(stored_as([State.READY]), **in_lanes)
    delayed: set[int] = set()
    for times in DELAYED_RANGES:
        delayed.update(ready.filter(times).values_list("pk", flat=True)[: MOST - len(delayed)])
    # No index finds the retries that are due, but their attempts are recent.
    attempts: Any = Attempt.objects.using(alias).order_by("-pk")
    tried = list(attempts.values_list("job", flat=True)[:MOST])
    # Filtering by state could make the planner read the lane index instead of these rows.
    failed = jobs.filter(HAS_FAILED, Among(delayed.union(tried))).values_list("pk", "state")
    retries = {pk for pk, state in failed if state == State.READY}
    is_cut = len(delayed) == MOST
    return {
        Status.READY: _up_to(MOST, ready.filter(available_at__lte=Now())),
        Status.SCHEDULED: JobCount(len(delayed - retries), is_cut),
        Status.RETRYING: JobCount(len(retries), is_cut or len(tried) == MOST),
        Status.BLOCKED: _up_to(MOST, ready.filter(BLOCKED_RANGE)),
    }


def _up_to(most: int, jobs: JobQuerySet) -> JobCount:
    found = jobs.values("pk")[: most + 1].count()
    return JobCount(min(found, most), found > most)
