"""Writes the checkpoints of resumable jobs.

A checkpoint is fenced like an ack: it commits only while its job is still held.
"""

from __future__ import annotations

from datetime import datetime

from django.db import connections
from django.db.models import Exists, FloatField, OuterRef, TextField
from django.db.models.functions import Coalesce

from .. import sql
from ..clock import Ahead, Now
from ..models import Job, JobQuerySet, Step
from . import settle

BATCH = 2000

CHECKPOINT = sql.Transition(
    "checkpoint",
    lambda given: {
        # Only attempts without progress count towards the limits.
        "attempts": 1,
        "snoozes": 0,
        # The worker cannot renew the lease while consecutive chunks keep the row locked.
        "lease_expires_at": Ahead(given("seconds")),
        "progress": Coalesce(given("progress"), "progress", output_field=FloatField()),
        "progress_note": Coalesce(given("note"), "progress_note", output_field=TextField()),
    },
    {"seconds": "float", "progress": "float", "note": "text"},
)


def save(alias: str, job: Job, step: Step, lease: float) -> None:
    """Save a step in the caller's transaction, and renew the job's lease for `lease` seconds.

    Raises LeaseLost, and marks the transaction for rollback, if the job is no longer held.
    """
    # Only a loop replaces the progress that the handler has reported.
    progress = (step.rows_done / step.rows_total, step.name) if step.rows_total else (None, None)
    connection = connections[alias]
    row = (job.id, job.lease_fence, lease, *progress)
    if not sql.dialect(connection).move(connection, CHECKPOINT, [row]):
        raise settle.lease_lost(alias, job)
    step.fence, step.saved_at = job.lease_fence, Now()
    step.save(using=alias)


def reload(alias: str, step: Step) -> datetime:
    """Read what a sender may have written for a message; return the database's time."""
    row = Step.objects.using(alias).filter(job=step.job_id, name=step.name)
    for step.pk, step.value, step.finished_at in row.values_list("pk", "value", "finished_at"):
        step._state.adding = False
    now: datetime = Job.objects.using(alias).values_list(Now(), flat=True).get(pk=step.job_id)
    return now


def wake(jobs: JobQuerySet, kind: Step.Kind = Step.Kind.SLEEP) -> None:
    """Bring the deadlines of these jobs' sleeps, or of their waits for messages, forward to now."""
    steps = Step.objects.using(jobs.db)
    sleeps = steps.filter(job__in=jobs, kind=kind, wake_at__gt=Now()).values_list("pk", flat=True)
    # By id: on MySQL, an UPDATE with a subquery would lock every job that it reads.
    while ids := list(sleeps[:BATCH]):
        steps.filter(pk__in=ids).update(wake_at=Now())


def delete_orphans(alias: str) -> int:
    """Delete a batch of steps whose jobs no longer exist; return how many."""
    steps = Step.objects.using(alias)
    orphans = steps.filter(~Exists(Job.objects.filter(pk=OuterRef("job"))))
    ids = list(orphans.values_list("pk", flat=True)[:BATCH])
    return steps.filter(pk__in=ids).delete()[0] if ids else 0
