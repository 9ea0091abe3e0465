"""Jobs and queues as the protocol shows them."""

from __future__ import annotations

import base64
from datetime import UTC, datetime
from typing import Any

from django.db.models import Case, Count, Min, Q, Value, When

from ..db.clock import Now
from ..models import Job, JobQuerySet, State
from ..ukue import codec

STATES = {
    "ready": Q(state=State.READY, available_at__lte=Now()),
    "delayed": Q(state=State.READY, available_at__gt=Now()),
    "running": Q(state=State.LEASED),
    "dead": Q(state=State.DEAD),
    "done": Q(state=State.DONE),
    "cancelled": Q(state=State.CANCELLED),
}
COUNTS = {
    "ready": STATES["ready"],
    "delayed": STATES["delayed"],
    "running": Q(state=State.LEASED, lease_expires_at__gt=Now()),
    "expired": Q(state=State.LEASED, lease_expires_at__lte=Now()),
    "dead": STATES["dead"],
    "done": STATES["done"],
}


def timestamp(instant: datetime | None) -> str | None:
    """Return a time as RFC 3339 in UTC, with milliseconds."""
    if instant is None:
        return None
    return instant.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def claimed_job(job: Job, token: str) -> dict[str, Any]:
    """Return the answer to a claim."""
    last_error = None
    # A claim does not load the error, and a job that is leased for the first time rarely has one.
    if job.fence > 1 or job.error_class:
        row = Job.objects.using(job._state.db).filter(pk=job.pk)
        last_error = row.values_list("last_error", flat=True).first()
    return _job(job, attempt=job.attempts, token=token, last_error=last_error or "")


def job_list(jobs: JobQuerySet, limit: int) -> list[dict[str, Any]]:
    """Return up to `limit` jobs in any state, in the order of their ids."""
    state = Case(*(When(condition, then=Value(name)) for name, condition in STATES.items()))
    rows: Any = jobs.annotate(shown_state=state).order_by("pk")[:limit]
    return [
        _job(
            job,
            state=job.shown_state,
            attempts=job.attempts,
            last_error=job.last_error or "",
            run_at=timestamp(job.due_at),
            updated_at=timestamp(
                job.finished_at or job.leased_at or job.started_at or job.created_at
            ),
        )
        for job in rows
    ]


def queue_list(jobs: JobQuerySet) -> list[dict[str, Any]]:
    """Return the counts of each queue that has jobs."""
    counts = {name: Count("pk", filter=condition) for name, condition in COUNTS.items()}
    oldest_due = Min("available_at", filter=STATES["ready"])
    rows = jobs.values("queue").annotate(**counts, oldest_due=oldest_due).order_by("queue")
    return [{**row, "oldest_due": timestamp(row["oldest_due"])} for row in rows]


def _job(job: Job, **more: Any) -> dict[str, Any]:
    data = codec.to_bytes(job.payload_text)
    try:
        payload = {"payload": data.decode()}
    except UnicodeDecodeError:
        payload = {"payload_base64": base64.b64encode(data).decode()}
    return {
        "id": job.id,
        "queue": job.queue,
        **payload,
        "priority": job.priority,
        "max_attempts": job.max_attempts,
        "created_at": timestamp(job.created_at),
        "lease_until": timestamp(job.lease_expires_at),
        **more,
    }
