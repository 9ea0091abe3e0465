"""Which queues have a backlog, and how fast they work it off."""

from __future__ import annotations

from itertools import dropwhile

from ..statistics import stats
from ..statistics.stats import RECENT_MINUTES, QueueOverview, QueueWaitReason

# A backlog is at least N jobs and a minute of work, or a due job that has waited for N seconds.
LEAST_JOBS = 100
LEAST_SECONDS = 60
# A rate is out of date if it should have started N jobs since the last one started.
MISSED_JOBS = 10


def obstacle(queue: QueueOverview) -> QueueWaitReason | None:
    """Return why no job of a queue can start, if that is certain."""
    # A worker may have been given a handler that the settings don't name.
    return next((one for one in queue.hindrances if one != QueueWaitReason.UNHANDLED), None)


def has_backlog(queue: QueueOverview) -> bool:
    """Return whether a queue's due jobs are many or late, or cannot start."""
    jobs = queue.waiting
    is_late = (jobs.seconds or 0) >= LEAST_SECONDS
    is_long = jobs.due >= max(LEAST_JOBS, jobs_per_minute(queue))
    return bool(jobs.due and (is_long or is_late or obstacle(queue)))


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


def is_capped(queue: QueueOverview) -> bool:
    """Return whether more jobs may be due than were counted."""
    return queue.waiting.has_more and queue.waiting.due >= stats.MOST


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
