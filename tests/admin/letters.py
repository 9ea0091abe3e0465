"""Dead letters for the tests of the pages, made as they are found in the table."""

from django_nobroker.clock import Ahead
from django_nobroker.models import Job

EVIL = "<script>alert(1)</script>\"'&{{7*7}}"


def dead(count=1, **columns):
    """Insert dead letters, the last one the newest, and return them."""
    columns = {
        "queue": "emails",
        "payload_text": "{}",
        "attempts": 5,
        "max_attempts": 5,
        "error_class": "builtins.ValueError",
        "last_error": "no",
        **columns,
    }
    first = Job.objects.count()
    jobs = [
        Job(state="dead", finished_at=Ahead(first + place - 3600), **columns)
        for place in range(count)
    ]
    for job in jobs:
        job.save(force_insert=True)
    return list(Job.objects.filter(pk__in=[job.pk for job in jobs]).order_by("pk"))
