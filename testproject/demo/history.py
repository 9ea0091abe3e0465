"""Sample jobs for the charts of a task, which need hours of data. The demo runs for seconds."""

import json
import random
from collections.abc import Iterator
from datetime import datetime, timedelta

from django_nobroker.models import Job
from testproject.shop.tasks import email_users

HOURS = 22
SLOW_HOURS = 5
JOBS = 500


def sample_jobs(now: datetime) -> Iterator[Job]:
    """Yield unsaved done jobs of `email_users`, which has been slow for the last few hours."""
    chance = random.Random(1)
    ages = sorted((chance.uniform(0.1, HOURS) for _ in range(JOBS)), reverse=True)
    for number, hours_ago in enumerate(ages, 1):
        is_slow = hours_ago < SLOW_HOURS
        end = now - timedelta(hours=hours_ago)
        start = end - timedelta(seconds=chance.lognormvariate(0, 0.15) * (3 if is_slow else 1))
        arguments = [[f"reader{number}@example.org"], "Fresh plums", "Sample data"]
        yield Job(
            queue=email_users.queue_name,
            task=email_users.module_path,
            backend=email_users.backend,
            payload_text=json.dumps({"args": arguments, "kwargs": {}}),
            state="done",
            result="1",
            attempts=2 if chance.random() < (0.2 if is_slow else 0.01) else 1,
            created_at=start,
            available_at=start,
            started_at=start,
            leased_at=start,
            finished_at=end,
        )
