"""The lines that jobs have logged."""

from __future__ import annotations

from datetime import datetime

from django.db import models

from ..db.fields import Column, RawTextField, UTCDateTimeField
from .base import PinnedModel


class AttemptLog(PinnedModel):
    """What a job has logged in one run. An attempt has several runs if it sleeps or is snoozed."""

    id: Column[int] = models.BigAutoField(primary_key=True)
    # Not a foreign key: its check would lock the job's row, and other programs delete jobs.
    job: Column[int] = models.BigIntegerField()
    fence: Column[int] = models.BigIntegerField()
    attempt: Column[int] = models.SmallIntegerField()
    # If this is before the job's creation, the log is that of a deleted job with the same ID.
    leased_at: Column[datetime] = UTCDateTimeField()
    # Identifies the payload whose secrets the lines may contain; null if the run didn't load it.
    payload_checksum: Column[int | None] = models.BigIntegerField(null=True, blank=True)
    # See `values.log_lines`.
    text: Column[str] = RawTextField()

    class Meta:
        db_table = "nobroker_log"
        default_permissions = ()
        constraints = (models.UniqueConstraint(fields=["job", "fence"], name="nobroker_log_run"),)

    def __str__(self) -> str:
        return f"log of attempt {self.attempt} of job {self.job}"
