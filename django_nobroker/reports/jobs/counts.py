"""How many jobs are in each state, at a cost that doesn't grow with the table.

Every count reads a limited part of an index, and says whether there may be more.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

from django.db import connections
from django.db.models import Case, Exists, Value, When

from ... import sql
from ...db.clock import Now
from ...models import Attempt, Job, JobQuerySet, State
from ...models.membership import Among
from ...sql.counting import BLOCKED_RANGE, DELAYED_RANGES
from ...transitions.termination import running_reservations
from .states import CONDITIONS, FEW, HAS_FAILED, LANE_ORDER, STOPPING, Status, matching, stored_as

MOST = FEW
MOST_DEAD = 10_000
WAITING = (Status.READY, Status.SCHEDULED, Status.RETRYING, Status.BLOCKED)
_LANE = LANE_ORDER[:3]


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


def cancelled(jobs: JobQuerySet) -> tuple[JobCount, JobCount]:
    """Count the cancelled jobs, and the stopping ones among them. Without those, it's one query."""
    newest = jobs.filter(stored_as([State.CANCELLED])).order_by("-finished_at", "-id")
    may_stop = Exists(running_reservations(jobs.db))
    rows = list(newest.annotate(may_stop=may_stop).values_list("may_stop", flat=True)[: MOST + 1])
    stopping = jobs.filter(matching(jobs.db, STOPPING).condition).count() if any(rows) else 0
    return JobCount(min(len(rows), MOST), len(rows) > MOST), JobCount(stopping)


def waiting(jobs: JobQuerySet) -> dict[Status, JobCount]:
    """Count the jobs in each WAITING status."""
    ready = jobs.filter(stored_as([State.READY])).order_by(*LANE_ORDER)
    status = Case(*(When(CONDITIONS[one], then=Value(one.value)) for one in WAITING))
    rows = list(ready.values_list(status, flat=True)[: MOST + 1])
    is_cut = len(rows) > MOST
    # A backlog is counted for the whole table, which a project may not let this user see.
    if is_cut and not jobs.query.where:
        return _backlog(jobs.db)
    counts = Counter(rows[:MOST])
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
    failed = jobs.filter(HAS_FAILED, Among(delayed.union(tried)))
    is_retrying = Case(When(CONDITIONS[Status.RETRYING], then=True), default=False)
    retries = {pk for pk, is_one in failed.values_list("pk", is_retrying) if is_one}
    has_failed = Case(When(HAS_FAILED, then=True), default=False)
    due = list(ready.filter(available_at__lte=Now()).values_list(has_failed, flat=True)[: MOST + 1])
    is_cut = len(delayed) == MOST
    # Their list searches the newest of many delayed jobs, which need not be these.
    listed = retries.intersection(tried) if is_cut else retries
    return {
        Status.READY: JobCount(due[:MOST].count(False), len(due) > MOST),
        Status.SCHEDULED: JobCount(len(delayed - retries), is_cut),
        Status.RETRYING: JobCount(len(listed), is_cut or len(tried) == MOST),
        Status.BLOCKED: _up_to(MOST, ready.filter(BLOCKED_RANGE)),
    }


def _up_to(most: int, jobs: JobQuerySet) -> JobCount:
    found = jobs.values("pk")[: most + 1].count()
    return JobCount(min(found, most), found > most)
