"""The other tables: failed attempts, paused queues, workers, activity and the format version."""

from __future__ import annotations

from datetime import datetime
from functools import reduce
from operator import and_

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _

from ..db.clock import Ahead, Now
from ..db.constraints import Between, ValidName, ValidTime
from ..db.fields import Column, KeyField, RawTextField, UncheckedTimeField, UTCDateTimeField
from ..values.queue_filter import QueueFilter
from .base import PinnedModel
from .job import KEY_LENGTH, QUEUE_LENGTH, Job

FORMAT_VERSION = 1
# Seconds between heartbeats, and seconds without one before a worker counts as gone.
HEARTBEAT_EVERY = 10.0
GONE_AFTER = 3 * HEARTBEAT_EVERY
LARGEST = 2**31 - 1
# Upper bound for a minute's summed seconds. Large, because jobs may have been due since 1970.
MOST_SECONDS = 10**18


def readable(
    table: str, *conditions: Q | ValidName | ValidTime | Between
) -> models.CheckConstraint:
    """Return the constraint that keeps out rows which Python cannot read."""
    return models.CheckConstraint(
        name=f"nobroker_{table}_readable", condition=reduce(and_, map(Q, conditions))
    )


class Attempt(PinnedModel):
    """One failed attempt of a job. A success writes none."""

    id: Column[int] = models.BigAutoField(primary_key=True)
    job = models.ForeignKey(
        Job, models.DO_NOTHING, related_name="failed_attempts", db_constraint=False
    )
    fence: Column[int] = models.BigIntegerField()
    number: Column[int] = models.SmallIntegerField()
    worker: Column[str] = KeyField(max_length=KEY_LENGTH, db_default="", blank=True)
    started_at: Column[datetime | None] = UTCDateTimeField(null=True, blank=True)
    ended_at: Column[datetime] = UTCDateTimeField(db_default=Now())
    error_class: Column[str] = KeyField(max_length=200, db_default="", blank=True)
    message: Column[str | None] = RawTextField(null=True, blank=True)
    traceback: Column[str | None] = RawTextField(null=True, blank=True)

    class Meta:
        db_table = "nobroker_attempt"
        default_permissions = ("view",)
        constraints = (readable("attempt", ValidTime("started_at"), ValidTime("ended_at")),)

    def __str__(self) -> str:
        return f"attempt {self.number} of job {self.job_id}: {self.error_class}"


class _CurrentPauses(models.Manager["QueueControl"]):
    def get_queryset(self) -> models.QuerySet[QueueControl]:
        return super().get_queryset().filter(Q(paused_until=None) | Q(paused_until__gt=Now()))


class QueueControl(PinnedModel):
    """A paused queue: it accepts jobs, and no worker leases them."""

    queue = KeyField(max_length=QUEUE_LENGTH, primary_key=True)
    paused_by = KeyField(max_length=KEY_LENGTH, db_default="", blank=True)
    paused_at = UTCDateTimeField(db_default=Now())
    # None if the pause lasts until the queue is resumed.
    paused_until = UTCDateTimeField(null=True, blank=True)

    objects = _CurrentPauses()
    # Includes the pauses that have ended, until a worker deletes them.
    stored = models.Manager["QueueControl"]()

    class Meta:
        db_table = "nobroker_queue"
        verbose_name = _("queue")
        verbose_name_plural = _("queues")
        default_permissions = ("view",)
        permissions = (("pause_queue", "Can pause and resume queues"),)
        constraints = (
            models.CheckConstraint(name="nobroker_queue_named", condition=ValidName("queue")),
            readable("queue", ValidTime("paused_at")),
        )

    def __str__(self) -> str:
        return f"queue {self.queue}"


class WorkerQuerySet(models.QuerySet["WorkerProcess"]):
    """Workers, for reading."""

    def up(self) -> WorkerQuerySet:
        """Return the workers with a recent heartbeat, or whose next one is not due yet."""
        return self.filter(Q(heartbeat_at__gte=Ahead(-GONE_AFTER)) | Q(quiet_until__gte=Now()))

    def served(self) -> list[QueueFilter]:
        """Return which queues these workers serve, once for all that serve the same."""
        return [QueueFilter.parse(text) for text in set(self.values_list("queues", flat=True))]


class WorkerProcess(PinnedModel):
    """A running worker. Used for monitoring and charts only; recovery does not depend on it."""

    # The prefix of an identity that stands for all HTTP workers of one client and queue.
    HTTP = "http:"
    # Appended to `versions` for other workers, the health check and people: after a refused
    # connection, while jobs wait and none of them has one, and while they give up that wait.
    SHORT = " (short of connections)"
    STARVED = " (waiting for connections)"
    EXHAUSTED = " (out of connections)"
    # Only for people. It precedes the others, which workers look for at the end.
    STOPPING = " (stopping)"

    # As in the `leased_by` of its jobs.
    identity = KeyField(max_length=KEY_LENGTH, primary_key=True)
    name = KeyField(max_length=KEY_LENGTH, db_default="", blank=True)
    host = KeyField(max_length=255, db_default="", blank=True)
    pid = models.BigIntegerField(db_default=0)
    # Comma-separated names and patterns: `*` matches any characters, and a leading `!` excludes.
    queues = RawTextField()
    # The weights of the included entries, such as "3:1", if it has any.
    weights = RawTextField(null=True, blank=True)
    concurrency = models.IntegerField(db_default=1)
    # The number of running jobs at its last heartbeat.
    running = models.IntegerField(db_default=0)
    # Those of this package, Django, Python and the database driver.
    versions = KeyField(max_length=255, db_default="", blank=True)
    started_at = UTCDateTimeField(db_default=Now())
    heartbeat_at = UTCDateTimeField(db_default=Now())
    # No heartbeat is expected before this. Only a worker with a long poll interval sets it.
    quiet_until = UncheckedTimeField(null=True, blank=True)
    # Sequence number of the last batch of counts that it added to Minute and Total.
    charted = models.BigIntegerField(null=True, blank=True)

    objects = WorkerQuerySet.as_manager()

    class Meta:
        db_table = "nobroker_worker"
        verbose_name = _("worker")
        verbose_name_plural = _("workers")
        default_permissions = ("view",)
        constraints = (
            readable(
                "worker",
                ValidTime("started_at"),
                ValidTime("heartbeat_at"),
                Between("concurrency", least=0, most=LARGEST),
            ),
        )

    def __str__(self) -> str:
        return f"worker {self.identity}"

    @property
    def served(self) -> QueueFilter:
        """The queues that it serves."""
        return QueueFilter.parse(self.queues)

    @property
    def included(self) -> list[str]:
        """The entries that it serves as they were given, such as `urgent:3`."""
        entries = self.served.include
        if not self.weights:
            return [*entries]
        pairs = zip(entries, self.weights.split(":"), strict=False)
        return [f"{entry}:{weight}" for entry, weight in pairs]

    @property
    def is_stopping(self) -> bool:
        """Whether it is only finishing its running jobs, and starts no more."""
        return self.STOPPING in str(self.versions)

    @property
    def is_http(self) -> bool:
        """Whether this is a client of the HTTP API, whose host and concurrency are unknown."""
        return str(self.identity).startswith(self.HTTP)


class Minute(PinnedModel):
    """One minute of activity in one queue, across all workers."""

    id = models.BigAutoField(primary_key=True)
    queue = KeyField(max_length=QUEUE_LENGTH)
    minute = UTCDateTimeField()
    done = models.IntegerField(db_default=0)
    failed = models.IntegerField(db_default=0)
    dead = models.IntegerField(db_default=0)
    wait_seconds = models.FloatField(db_default=0.0)
    run_seconds = models.FloatField(db_default=0.0)

    class Meta:
        db_table = "nobroker_minute"
        default_permissions = ("view",)
        constraints = (
            models.UniqueConstraint(fields=["queue", "minute"], name="nobroker_minute_once"),
            readable(
                "minute",
                ValidName("queue"),
                ValidTime("minute"),
                *(Between(name, least=0, most=LARGEST) for name in ("done", "failed", "dead")),
                Q(wait_seconds__gte=0, wait_seconds__lte=MOST_SECONDS),
                Q(run_seconds__gte=0, run_seconds__lte=MOST_SECONDS),
            ),
        )
        # For charts of all queues, and for pruning.
        indexes = (models.Index(fields=["minute"], name="nobroker_minute_time"),)

    def __str__(self) -> str:
        return f"{self.queue} at {self.minute}"


class Total(PinnedModel):
    """Cumulative counters for one queue, used for monitoring.

    Nothing deletes these rows or lowers their numbers.
    """

    id = models.BigAutoField(primary_key=True)
    queue = KeyField(max_length=QUEUE_LENGTH, unique=True)
    done = models.BigIntegerField(db_default=0)
    failed = models.BigIntegerField(db_default=0)
    dead = models.BigIntegerField(db_default=0)
    wait_seconds = models.FloatField(db_default=0.0)
    run_seconds = models.FloatField(db_default=0.0)

    class Meta:
        db_table = "nobroker_total"
        default_permissions = ()

    def __str__(self) -> str:
        return f"totals of {self.queue}"


class Format(PinnedModel):
    """The version of the tables, written by post_migrate; without a row it is the current one."""

    key = KeyField(max_length=40, primary_key=True)
    version = models.IntegerField(db_default=FORMAT_VERSION)

    class Meta:
        db_table = "nobroker_meta"
        default_permissions = ()

    def __str__(self) -> str:
        return f"format {self.version}"
