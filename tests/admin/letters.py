"""Dead letters for the tests of the pages, made as they are found in the table."""

from uuid import uuid4

from django_nobroker.db.clock import Ahead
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


def died_of(*messages, **columns):
    """Insert a dead letter for each message, and return them."""
    return [dead(last_error=message, **columns)[0] for message in messages]


def outage(unavailable=20, unpaid=10):
    """Insert dead letters of two causes in one class; return those of 503 and those of 402."""
    return [
        died_of(*(f"ValueError: API returned {status} for /orders/{uuid4()}" for _ in range(count)))
        for status, count in ((503, unavailable), (402, unpaid))
    ]
