"""The checkpoints of resumable jobs."""

from __future__ import annotations

from django.db import models

from ..fields import KeyField, RawTextField, UncheckedTimeField
from .base import PinnedModel
from .job import KEY_LENGTH, Job


class Step(PinnedModel):
    """How far one call of `job.step()`, `job.each()` or `job.sleep()` has got."""

    class Kind(models.TextChoices):
        STEP = "step"
        EACH = "each"
        SLEEP = "sleep"

    id = models.BigAutoField(primary_key=True)
    # No constraint: earlier releases and other programs delete jobs without knowing this table.
    job = models.ForeignKey(
        Job, models.DO_NOTHING, related_name="steps", db_constraint=False, db_index=False
    )
    name = KeyField(max_length=KEY_LENGTH)
    kind = KeyField(max_length=10, choices=Kind.choices)
    # JSON: the result of a step, or the cursor of a loop.
    value = RawTextField(null=True, blank=True)
    # The fence of the lease that last saved this row.
    fence = models.BigIntegerField(default=0)
    rows_done = models.BigIntegerField(default=0)
    rows_total = models.BigIntegerField(default=0)
    # Time spent on the rows that are done, over all attempts.
    seconds = models.FloatField(default=0.0)
    wake_at = UncheckedTimeField(null=True, blank=True)
    # The health check counts a checkpoint as progress.
    saved_at = UncheckedTimeField(null=True, blank=True)
    finished_at = UncheckedTimeField(null=True, blank=True)

    class Meta:
        db_table = "nobroker_step"
        default_permissions = ()
        constraints = (models.UniqueConstraint(fields=["job", "name"], name="nobroker_step_name"),)

    def __str__(self) -> str:
        return f"step {self.name!r} of job {self.job_id}"

    @property
    def seconds_left(self) -> float | None:
        """The estimated run time of a loop's remaining rows; None if it is unknown."""
        if self.finished_at is not None or not self.rows_done:
            return None
        return (self.rows_total - self.rows_done) * self.seconds / self.rows_done
