"""Asks workers to stop the handlers of cancelled jobs.

The request is an Attempt with the fence of the cancelled lease, so it cannot affect a later run.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections
from django.db.models import Exists, OuterRef

from .. import sql
from ..exceptions import Terminated
from ..models import FENCE_LIMIT, Attempt, Job, JobQuerySet, State, WorkerProcess
from ..values.failures import Failure
from . import endings

REASON = "the job was cancelled and told to stop"
# Seconds for which a job that was cancelled while running is kept, so that its worker can find out.
KEEP_REQUEST = 10.0
_FAILURE = Failure.of(Terminated(REASON))


def cancel(jobs: JobQuerySet, ids: Sequence[int], **values: Any) -> int:
    """Like `endings.cancel`, and request the termination of the jobs that were running."""
    dialect = sql.dialect(connections[jobs.db])
    leased = list(
        dialect.with_ids(jobs, ids).filter(state=State.LEASED).values_list("pk", flat=True)
    )
    count = endings.cancel(jobs, ids, **values)
    if leased:
        _record(dialect.with_ids(Job.objects.using(jobs.db).all(), leased))
    return count


def request(jobs: JobQuerySet) -> None:
    """Request the termination of jobs that were cancelled under a worker that is still there."""
    worker = WorkerProcess.objects.filter(identity=OuterRef("leased_by"))
    _record(jobs.filter(Exists(worker), state=State.CANCELLED))


def requested(alias: str, jobs: Sequence[Job]) -> set[tuple[int, int]]:
    """Return the id and fence of each lease of these jobs whose termination was requested."""
    attempts = Attempt.objects.using(alias).filter(job__in=[job.id for job in jobs])
    requests = attempts.filter(error_class=_FAILURE.error_class)
    return set(requests.values_list("job_id", "fence"))


def _record(cancelled: JobQuerySet) -> None:
    attempts = Attempt.objects.using(cancelled.db)
    rows = cancelled.order_by().values_list("pk", "fence", "attempts", "leased_by", "leased_at")
    for pk, fence, number, worker, started_at in rows:
        facts = {"number": number, "worker": worker, "started_at": started_at}
        error = {"error_class": _FAILURE.error_class, "message": _FAILURE.message}
        attempts.get_or_create(job_id=pk, fence=(fence - 1) % FENCE_LIMIT, defaults=facts | error)
