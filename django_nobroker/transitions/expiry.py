"""ready -> cancelled, for a job that has not started by its `expires`.

`lease` checks every job that it takes, so no expired job is handed out. `sweep` is for those that
nobody is leasing: in a paused queue, or waiting for a busy worker.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from typing import cast

from django.db import connections
from django.db.models import Q
from django.db.models.lookups import GreaterThanOrEqual

from .. import sql
from ..db.clock import Ahead
from ..exceptions import JobExpired, SerializationError, UnknownTask
from ..models import Job, State
from ..values import metadata
from ..values.failures import Failure
from . import endings, settle
from .conflicts import retry_on_conflict
from .gates import inbox
from .gates.followers import has_survivor
from .moves import EXPIRE, EXPIRED

# No index has expires_at, so a sweep reads only this many jobs from the head of a lane.
CHUNK = 500
# Seconds that are enough to lease a job and start it.
MARGIN = 0.25
# The error_class of a job whose function was never called.
UNTRIED = ("", Failure.of(UnknownTask()).error_class)
# The ready jobs that can expire.
NOT_STARTED = Q(attempts=0, snoozes=0, error_class__in=UNTRIED)


def seconds_left(job: Job, default: float | datetime | None) -> float:
    """Return how long after its lease a job may still start; 0 or less if it has expired.

    `default` is the `expires` of the handler's policy, for payload jobs without their own.
    """
    deadline = job.expires_at
    if deadline is None:
        if default is None or job.task:
            return math.inf
        if not isinstance(default, datetime):
            default = _first_due(job) + timedelta(seconds=default)
        deadline = default
    elif cast(datetime, job.started_at) >= deadline:
        # Also true if a worker died between leasing the job and cancelling it.
        return 0.0
    is_untried = job.attempts == 1 and not job.snoozes and job.error_class in UNTRIED
    leased_at = cast(datetime, job.leased_at)
    return (deadline - leased_at).total_seconds() if is_untried else math.inf


def _first_due(job: Job) -> datetime:
    """Return when a job that has not started was due. Gates and postponements move that column."""
    if not (job.gated or job.error_class):
        return max(job.created_at, job.available_at)
    with suppress(SerializationError, KeyError, OverflowError, TypeError):
        return job.created_at + timedelta(seconds=job.system_metadata[metadata.DELAY])
    return job.created_at


def cancel_leased(alias: str, expired: Sequence[Job]) -> None:
    """Cancel jobs that had expired when they were leased."""
    outcomes = [settle.Settlement(job, EXPIRE) for job in expired]
    retry_on_conflict(alias, lambda: settle.apply(alias, outcomes))
    _log(len(expired), expired[0].queue)


def skip_expiring(alias: str, claim: sql.ClaimQuery) -> sql.ClaimQuery:
    """Return the claim, starting at the first job that has MARGIN seconds left if there is one.

    In an overloaded lane the first job is always about to expire, so none would ever start.
    """
    due = sql.dialect(connections[alias]).due(connections[alias], claim)
    timely = due.exclude(_expired(claim.policy.expires, MARGIN)).only("available_at").first()
    if timely is None:
        return claim
    return replace(claim, since=sql.Watermark(timely.available_at), min_id=timely.id)


def sweep(alias: str, lane: sql.Lane, default: float | datetime | None = None) -> int:
    """Cancel the expired jobs at the head of a lane; return how many."""
    expired = _expired(default, 0.0) & ~has_survivor()
    rows = lane.jobs(alias).annotate(is_expired=expired)
    found = rows.values_list("pk", "gated", "is_expired")[:CHUNK]
    gated = {pk: is_gated for pk, is_gated, is_expired in found if is_expired}
    if not (ids := list(gated)):
        return 0
    jobs = Job.objects.using(alias).filter(expired, state=State.READY)
    dialect = sql.dialect(connections[alias])
    cancel = partial(inbox.operate, alias, gated, partial(endings.cancel, jobs, **EXPIRED))
    count = retry_on_conflict(
        alias,
        lambda: dialect.change_locked(jobs, ids, cancel, skip_locked=True, reads_other_jobs=False),
    )
    if count:
        _log(count, lane.queue)
    return count


def _expired(default: float | datetime | None, within: float) -> Q:
    """Return the condition for ready jobs that have expired, or will within some seconds."""
    late = Q(expires_at__lte=Ahead(within))
    if isinstance(default, datetime):
        late |= Q(GreaterThanOrEqual(Ahead(within), default), expires_at=None, task="")
    elif default is not None:
        # A job that has waited at its gates may have expired too, which its lease then finds.
        due = Ahead(within - default)
        late |= Q(created_at__lte=due, available_at__lte=due, expires_at=None, task="")
    return late & NOT_STARTED


def _log(count: int, queue: str) -> None:
    endings.log_cancelled({(queue, JobExpired): count})
