"""Failing and dead jobs for the admin's lists."""

from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.db.clock import Now
from django_nobroker.models import Job

FAILING = reverse("admin:nobroker_job_failing")


def fail(count=1, *, queue="emails", error=None, payload=None):
    """Return jobs that failed and are due again in an hour."""
    jobs = Queue(queue).enqueue_many([payload or {}] * count)
    # The newest first: others may wait before them.
    alter_all = Job.objects.filter(pk__in=[job.pk for job in jobs])
    alter_all.update(priority=100)
    for job in Queue(queue).lease(count):
        Queue(queue).nack(job, error=error or ConnectionError("the server is down"), delay=3600)
    return [Job.objects.get(pk=job.pk) for job in jobs]


def add_letters():
    """Insert a dead letter with the ID 7 in each database."""
    return [
        Job.objects.using(alias).create(
            pk=7,
            state="dead",
            finished_at=Now(),
            error_class=f"{alias}.Declined",
            last_error="no",
            payload_text='{"password": "s3cret"}',
        )
        for alias in ("default", "ledger")
    ]
