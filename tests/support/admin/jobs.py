"""The page of one job."""

from django.urls import reverse

from django_nobroker import Queue

SCRIPT = "\"><script>alert('x')</script></pre>{{ 7|add:7 }}"


def page(job, name="change", *more):
    """Return the address of a job's page, or of what belongs to it."""
    return reverse(f"admin:nobroker_job_{name}", args=[job.pk, *more])


def fail(job, error, **options):
    """Let one attempt of a job fail."""
    held = Queue(job.queue).lease_one()
    assert held == job, held
    return Queue(job.queue).nack(held, error=error, **options)
