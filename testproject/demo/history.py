"""A made-up day with two incidents, because the admin's charts need hours of data."""

import json
import random
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta

from django_nobroker.events import task_counters
from django_nobroker.models import Attempt, Job, Minute, TaskTotal
from django_nobroker.values.task_counts import SUMS, TaskCounts
from testproject.shop.tasks import add_to_order, email_users, publish_prices

HOURS = 22
SLOW_HOURS = 5
FAILING_MINUTES = 18
JOBS = 500
ERROR = "OSError: [Errno 28] No space left on device: 'prices.txt'"


def add(now: datetime) -> list[Job]:
    """Save the jobs, and what workers would have counted for them. Return the jobs."""
    chance = random.Random(1)
    jobs = Job.objects.bulk_create([*_mailings(now, chance), *_price_lists(now, chance)])
    Attempt.objects.bulk_create(
        Attempt(
            job=job,
            fence=number,
            number=number,
            started_at=job.started_at,
            ended_at=job.finished_at,
            error_class=job.error_class,
            message=ERROR,
        )
        for job in Job.objects.dead().filter(last_error=ERROR)
        for number in range(1, job.attempts + 1)
    )
    _save(_counts(jobs, now, chance))
    return jobs


def _mailings(now: datetime, chance: random.Random) -> Iterator[Job]:
    """Yield done jobs of `email_users`, which has been slow for the last few hours."""
    count = JOBS - 2 * FAILING_MINUTES
    for number in range(count):
        hours_ago = HOURS * (count - number + chance.random()) / count
        seconds = chance.lognormvariate(0, 0.15) * (3 if hours_ago < SLOW_HOURS else 1)
        args = [[f"reader{number}@example.org"], "Fresh plums", "Sample data"]
        end = now - timedelta(hours=hours_ago)
        yield _job(email_users, args, end, seconds, state="done", result="1", attempts=1)


def _price_lists(now: datetime, chance: random.Random) -> Iterator[Job]:
    """Yield the jobs of `publish_prices` that have died since the disk filled up."""
    error = {"error_class": "builtins.OSError", "last_error": ERROR}
    for left in range(2 * FAILING_MINUTES, 0, -1):
        end = now - timedelta(seconds=30 * (left - chance.random()))
        yield _job(publish_prices, [], end, 0.1, state="dead", attempts=5, **error)


def _job(task, args: list, end: datetime, seconds: float, **columns) -> Job:
    start = end - timedelta(seconds=seconds)
    return Job(
        queue=task.queue_name,
        task=task.module_path,
        backend=task.backend,
        payload_text=json.dumps({"args": args, "kwargs": {}}),
        finished_at=end,
        **dict.fromkeys(["created_at", "available_at", "started_at", "leased_at"], start),
        **columns,
    )


def _counts(jobs: list[Job], now: datetime, chance: random.Random) -> dict:
    """Count these jobs and a steady flow of orders, by queue, task and minute."""
    found = defaultdict(TaskCounts)
    for job in jobs:
        counts = found[job.queue, job.task, job.finished_at.replace(second=0, microsecond=0)]
        seconds = (job.finished_at - job.started_at).total_seconds()
        if job.state == "done":
            counts.add_success(seconds)
        else:
            counts.add(TaskCounts(failed=job.attempts, dead=1, run_seconds=seconds * job.attempts))
    for ago in range(1, HOURS * 60):
        minute = now.replace(second=0, microsecond=0) - timedelta(minutes=ago)
        counts = found[add_to_order.queue_name, add_to_order.module_path, minute]
        for _ in range(chance.randint(22, 33)):
            counts.add_success(chance.lognormvariate(-1, 0.3))
    return found


def _save(counts: dict) -> None:
    TaskTotal.objects.update(since=min(minute for _queue, _task, minute in counts))
    if error := task_counters.try_to_add("default", {key[1:]: one for key, one in counts.items()}):
        raise error
    by_queue = defaultdict(TaskCounts)
    for (queue, _task, minute), one in counts.items():
        by_queue[queue, minute].add(one)
    rows = [
        Minute(queue=queue, minute=minute, **{name: getattr(one, name) for name in SUMS})
        for (queue, minute), one in by_queue.items()
    ]
    # The demo's real worker has already counted the last minute.
    Minute.objects.bulk_create(rows, batch_size=500, ignore_conflicts=True)
