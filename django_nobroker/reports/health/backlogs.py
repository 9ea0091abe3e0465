"""Which queues have a backlog, which task fills it, and how fast they work it off."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import dropwhile
from typing import Any, NamedTuple

from django.db.models import Q

from ... import sql
from ...conf import current
from ...db.clock import Ahead, Now
from ...models import Job
from ...sql.counting import sample_lanes
from ..statistics.stats import RECENT_MINUTES, QueueOverview

# A backlog is at least N jobs and a minute of work, or a due job that has waited for N seconds.
LEAST_JOBS = 100
LEAST_SECONDS = 60
# A rate is out of date if it should have started N jobs since the last one started.
MISSED_JOBS = 10
# The task column has no index, so only the first N jobs of each lane are read.
SAMPLE = 500
# A worker postpones the job of an unknown task by up to N seconds.
SOON = 60


class Share(NamedTuple):
    """How many jobs of a sample have one task and queue, and the oldest of those jobs."""

    task: str
    jobs: int
    is_due: bool
    example: Job


def sample(alias: str, lanes: Sequence[sql.Lane]) -> list[Share]:
    """Return the tasks of the first due jobs in each lane, and of the first that are due soon."""
    now, soon = Q(available_at__lte=Now()), Q(available_at__gt=Now(), available_at__lte=Ahead(SOON))
    due = sample_lanes(alias, [one for one in lanes if one.due_in <= 0], now, SAMPLE)
    counts = due | sample_lanes(alias, [one for one in lanes if one.due_in <= SOON], soon, SAMPLE)
    jobs = Job.objects.using(alias).only("task", "queue", "created_at", "unknown_since")
    return [
        Share(current().task_or_handler(job.task, job.queue), counts[pk], pk in due, job)
        for pk, job in jobs.in_bulk(counts).items()
    ]


def main_task(shares: Sequence[Share], queue: str) -> str:
    """Return the task of more than half of a queue's next due jobs, or ""."""
    counts: Counter[str] = Counter()
    for one in shares:
        if one.is_due and one.example.queue == queue:
            counts[one.task] += one.jobs
    return next((task for task, count in counts.most_common(1) if 2 * count > counts.total()), "")


def has_backlog(queue: QueueOverview, waited: float) -> bool:
    """Return whether a queue's due jobs are many or late."""
    return waited >= LEAST_SECONDS or queue.waiting.due >= max(LEAST_JOBS, jobs_per_minute(queue))


def outlook(queue: QueueOverview) -> dict[str, Any]:
    """Return the jobs that hold up a backlog, or else its rate, which is None at first."""
    if is_held_up(queue):
        return {"running": queue.leased, "running_seconds": round(queue.shortest_run)}
    return {"per_minute": None if has_just_begun(queue) else jobs_per_minute(queue)}


def has_just_begun(queue: QueueOverview) -> bool:
    """Return whether a queue was idle until under a minute ago, so that its rate is unknown."""
    was_busy = any(step.done or step.failed for step in queue.hour[-3:-2])
    return not was_busy and (queue.waiting.seconds or 0) < LEAST_SECONDS


def is_held_up(queue: QueueOverview) -> bool:
    """Return whether all running jobs are taking far longer than the recent rate suggests."""
    # The queue's other slots may be serving another queue at this moment.
    if any(step.done or step.failed for step in queue.hour[-2:]):
        return False
    expected = jobs_per_minute(queue) * queue.shortest_run / 60
    return queue.shortest_run >= LEAST_SECONDS and (not expected or expected >= MISSED_JOBS)


def jobs_per_minute(queue: QueueOverview) -> float:
    """Return the rate at which jobs ended in the last minutes of a backlog; 0 if unknown."""
    # Before the first due job had to wait, the workers may have been idle.
    waited = int((queue.waiting.seconds or 0) // 60)
    steps = queue.hour[-1 - min(RECENT_MINUTES, max(1, waited - 1)) : -1]
    ended = [step.done + step.dead for step in steps]
    if sum(ended) >= LEAST_JOBS:
        # With jobs this short, the workers hadn't started yet in a minute without any.
        ended = list(dropwhile(lambda count: not count, ended))
    # At the start of a burst, the current minute has already outdone the earlier ones.
    current = sum(step.done + step.dead for step in queue.hour[-1:] if waited < 2)
    return max(sum(ended) / (len(ended) or 1), current)
