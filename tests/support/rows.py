"""Writes rows directly, as another program would, and moves their times."""

from contextlib import contextmanager

from django.db import connection

from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Job

HOUR = 3600
# Seconds between the slots of a periodic job of which none comes while a test runs.
SELDOM = 10**9
# Settings for a test that expects a job to wait for its retry. By default, that is due in a second.
LATE_RETRIES = {"BACKOFF": {"base": HOUR, "max_delay": HOUR}}


def insert(payload="{}", **columns):
    """Write a job by plain SQL; a value in a list is SQL of its own."""
    columns = {"queue": "default", "payload": payload, **columns}
    values = [value[0] if isinstance(value, list) else "%s" for value in columns.values()]
    params = [value for value in columns.values() if not isinstance(value, list)]
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO nobroker_job ({', '.join(columns)}) VALUES ({', '.join(values)})", params
        )


def alter(job, **columns):
    """Change the row of a job as no transition would."""
    assert Job.objects.filter(pk=job.pk).update(**columns) == 1


def expire(*jobs):
    """Let the leases of jobs have run out before anything that a test moves back by an hour."""
    for job in jobs:
        alter(job, lease_expires_at=Ahead(-2 * HOUR))


def seen_expired(*jobs, seconds):
    """Let the expiry of the leases have been seen this many seconds ago."""
    for job in jobs:
        alter(job, expired_seen_at=Ahead(-seconds))


def bring_forward(*jobs):
    """Make delayed jobs due."""
    for job in jobs:
        alter(job, available_at=Now())


def age(*jobs, seconds=10 * 366 * 86400):
    """Let jobs have been settled long ago."""
    for job in jobs:
        alter(job, finished_at=Ahead(-seconds))


def snapshot(job):
    """Return every column of a job's row and its attempts, or None if it is gone.

    Without expired_seen_at, which any worker may set, and which changes nothing for the job.
    """
    row = Job.objects.filter(pk=job.pk).values().first()
    if row is None:
        return None
    del row["expired_seen_at"]
    return row, list(job.failed_attempts.order_by("pk").values())


@contextmanager
def locked_row(job):
    """Lock a job's row in another session."""
    other = connection.copy()
    other.set_autocommit(False)
    try:
        with other.cursor() as cursor:
            cursor.execute("UPDATE nobroker_job SET snoozes = snoozes WHERE id = %s", [job.pk])
        yield
    finally:
        other.close()
