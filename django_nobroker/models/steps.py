"""The checkpoints of resumable jobs, and the messages that were sent to them."""

from __future__ import annotations

from typing import Any

from django.db import models
from django.db.models import Q

from ..db.fields import AsciiField, KeyField, RawTextField, UncheckedTimeField
from .base import PinnedModel
from .job import KEY_LENGTH, Job


class StepQuerySet(models.QuerySet["Step"]):
    """Steps, for reading."""

    def awaited(self) -> StepQuerySet:
        """Return the messages that jobs have asked for, and that have not arrived or timed out."""
        return self.filter(kind=Step.Kind.MESSAGE, value=None, finished_at=None)

    def without_values(self) -> Any:
        """Leave out the values, which may be large, and annotate `has_message`."""
        has_message = Q(kind=Step.Kind.MESSAGE, value__isnull=False)
        return self.defer("value").annotate(has_message=has_message)


class Step(PinnedModel):
    """How far one call of `job.step()`, `remember()`, `each()`, `sleep()` or `receive()` has got.

    The row of a message is created when it is delivered or asked for, whichever is first. It is
    finished once the job has received the value, or while its last wait has timed out.
    """

    class Kind(models.TextChoices):
        STEP = "step"
        EACH = "each"
        SLEEP = "sleep"
        MESSAGE = "message"

    id = models.BigAutoField(primary_key=True)
    # No constraint: other programs delete jobs without knowing this table.
    job = models.ForeignKey(
        Job, models.DO_NOTHING, related_name="steps", db_constraint=False, db_index=False
    )
    name = KeyField(max_length=KEY_LENGTH)
    kind = KeyField(max_length=10, choices=Kind.choices)
    # JSON: the result of a step, the cursor of a loop, or a message.
    value = RawTextField(null=True, blank=True)
    # For a loop over an iterable: a position, and the checksum of all items before it.
    checksum = AsciiField(max_length=32, null=True, blank=True)
    # The fence of the lease that last saved this row.
    fence = models.BigIntegerField(default=0)
    # The rows that a loop has processed. For a message, the number of waits that have timed out.
    rows_done = models.BigIntegerField(default=0)
    # 0 while a loop does not know its length.
    rows_total = models.BigIntegerField(default=0)
    # Time spent on the rows that are done, over all attempts.
    seconds = models.FloatField(default=0.0)
    # The end of a sleep, or the timeout of a wait.
    wake_at = UncheckedTimeField(null=True, blank=True)
    # The health check counts a checkpoint as progress.
    saved_at = UncheckedTimeField(null=True, blank=True)
    finished_at = UncheckedTimeField(null=True, blank=True)

    objects = StepQuerySet.as_manager()

    # The `rows_done` that is stored while a checkpoint's transaction is open.
    rows_before = 0
    # Whether saving it resets the job's attempts and snoozes.
    is_progress = True

    class Meta:
        db_table = "nobroker_step"
        default_permissions = ()
        permissions = (("send_message", "Can send messages to jobs"),)
        constraints = (models.UniqueConstraint(fields=["job", "name"], name="nobroker_step_name"),)

    def __str__(self) -> str:
        return f"step {self.name!r} of job {self.job_id}"

    @property
    def seconds_left(self) -> float | None:
        """The estimated run time of a loop's remaining rows; None if it is unknown."""
        if self.finished_at is not None or not (self.rows_done and self.rows_total):
            return None
        return (self.rows_total - self.rows_done) * self.seconds / self.rows_done


class Message(PinnedModel):
    """A message on its way to a job, so that `send()` needs no lock on the job.

    After its commit, the sender moves the value to a Step and wakes the job. If it cannot, a worker
    does so within about a second.
    """

    id = models.BigAutoField(primary_key=True)
    # Not a foreign key, whose check would lock the job's row.
    job: models.BigIntegerField[Any, Any] = models.BigIntegerField()
    name = KeyField(max_length=KEY_LENGTH)
    # JSON, or null once it is delivered.
    value = RawTextField(null=True, blank=True)
    delivered_at = UncheckedTimeField(null=True, blank=True)

    class Meta:
        db_table = "nobroker_message"
        default_permissions = ()
        indexes = (models.Index(name="nobroker_message_delivered", fields=["delivered_at", "job"]),)
        constraints = (
            models.UniqueConstraint(fields=["job", "name"], name="nobroker_message_name"),
        )

    def __str__(self) -> str:
        return f"message {self.name!r} for job {self.job}"
