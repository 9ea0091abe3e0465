"""What workers have counted for each task. These rows don't depend on the rows of any job."""

from __future__ import annotations

from datetime import datetime, timedelta
from hashlib import sha256

from django.db import models

from ..db.fields import Column, KeyField, RawTextField, UTCDateTimeField
from .base import PinnedModel


class TaskTotal(PinnedModel):
    """Cumulative counters for one task or handler. Nothing deletes these rows or lowers them."""

    # The first N tasks have rows of their own. All later ones are counted as OTHERS.
    MOST = 500
    OTHERS = "(others)"

    # A hash of the name, which is too long for an index in MySQL's older row formats.
    id: Column[int] = models.BigIntegerField(primary_key=True)
    name: Column[str] = KeyField(max_length=255)
    # The start of the first minute that was counted.
    since: Column[datetime] = UTCDateTimeField()
    done: Column[int] = models.BigIntegerField(default=0)
    failed: Column[int] = models.BigIntegerField(default=0)
    dead: Column[int] = models.BigIntegerField(default=0)
    run_seconds: Column[float] = models.FloatField(default=0.0)

    class Meta:
        db_table = "nobroker_task_total"
        default_permissions = ()

    def __str__(self) -> str:
        return f"totals of {self.name}"

    @staticmethod
    def id_of(name: str) -> int:
        """Return the ID that a task's row has in every database."""
        return int.from_bytes(sha256(name.encode()).digest()[:8], signed=True)


class TaskInterval(PinnedModel):
    """The attempts of one task that ended in one minute, or in one hour of UTC.

    Each attempt is counted in both. `TaskCounts` describes the columns.
    """

    MINUTE = 1
    HOUR = 60
    KEPT_FOR = {MINUTE: timedelta(hours=6), HOUR: timedelta(weeks=2)}

    id: Column[int] = models.BigAutoField(primary_key=True)
    # The ID of its TaskTotal.
    task: Column[int] = models.BigIntegerField()
    start: Column[datetime] = UTCDateTimeField()
    minutes: Column[int] = models.SmallIntegerField()
    done: Column[int] = models.IntegerField()
    failed: Column[int] = models.IntegerField()
    dead: Column[int] = models.IntegerField()
    run_seconds: Column[float] = models.FloatField()
    longest: Column[float] = models.FloatField()
    histogram: Column[str] = RawTextField()

    class Meta:
        db_table = "nobroker_task_interval"
        default_permissions = ()
        constraints = (
            models.UniqueConstraint(
                fields=["minutes", "start", "task"], name="nobroker_task_interval_once"
            ),
        )

    def __str__(self) -> str:
        return f"{self.minutes} min of task {self.task} from {self.start}"
