"""The rule for failing tasks, as a pure function.

It counts jobs, not attempts, so one bad job is no incident however often it is retried. A task is
failing if any of these holds:

1. IN_A_ROW jobs have failed since its last success.
2. Of about its last WINDOW_JOBS jobs, MIN_FAILED_JOBS have failed, and at least MIN_FAILED_SHARE.
3. It is rare, and a job has kept failing since its last success.
4. A job that keeps failing holds up others, and nothing has succeeded for HELD_UP.

One success ends an incident, except under the second rule.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import NamedTuple

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)

IN_A_ROW = 3
WINDOW_JOBS = 100
MIN_FAILED_JOBS = 5
MIN_FAILED_SHARE = 0.15
# Under the second rule, N successes in a row end an incident.
RECOVERED = 20
# A task with fewer successes than this in a day is rare.
MIN_DAILY_SUCCESSES = 25
HELD_UP = 5 * MINUTE
# A failure is stored at once, but a worker saves its successes only every ten seconds.
LAG = timedelta(seconds=15)
# Of a job that has been failing for longer than this, only this much history is read.
MAX_HISTORY = 7 * DAY


class FailedJob(NamedTuple):
    """A job that is retrying or dead, or that expired after failing."""

    first_failed_at: datetime
    # Whether it has ended, or failed several times.
    keeps_failing: bool = False
    # Whether the next jobs of its task can't run before it has succeeded.
    holds_up: bool = False
    # Whether it waits for a retry that it has asked for.
    asked_for_retry: bool = False
    died_at: datetime | None = None
    # These are empty for a death that only the counters know.
    id: int | None = None
    queue: str = ""


class Interval(NamedTuple):
    """The attempts that ended in one minute or hour. Their order is unknown."""

    start: datetime
    end: datetime
    done: int
    failed: int = 0
    dead: int = 0


def history_start(jobs: Sequence[FailedJob], now: datetime) -> datetime:
    """Return how far back `failing_since` needs the intervals: a day before the first failure.

    A job counts for a day after its death. Without the successes that surrounded its first failure,
    one bad job of yesterday's batch would look like a rare task that has stopped working.
    """
    first = min((job.first_failed_at for job in jobs), default=now)
    return max(first, now - MAX_HISTORY) - DAY


def failing_since(
    jobs: Sequence[FailedJob], intervals: Sequence[Interval], now: datetime, *, has_workers: bool
) -> datetime | None:
    """Return since when a task has been failing, or None if it isn't."""
    successes = sorted((interval for interval in intervals if interval.done), reverse=True)
    cutoff = now - LAG if has_workers else datetime.max.replace(tzinfo=now.tzinfo)
    counted = [job for job in jobs if job.first_failed_at <= cutoff]
    if since := _without_success(counted, successes, now):
        return since
    # The failures of earlier days aren't known, so their successes would lower the share.
    start = min([now - DAY, *(job.first_failed_at for job in jobs)])
    successes = [interval for interval in successes if interval.end > start]
    if since := _by_share(counted, successes):
        return since
    # The newest successes may be saved while the failures among them don't count yet. A minute
    # that began after the cutoff would then look like a row of successes, so judge without it.
    begun = [interval for interval in successes if interval.start <= cutoff]
    if len(counted) < len(jobs) and (since := _by_share(counted, begun)):
        return since
    # They also lower the share at the start of each minute, so judge the whole minutes before it.
    minute = cutoff.replace(second=0, microsecond=0)
    earlier = [job for job in jobs if job.first_failed_at < minute]
    if len(earlier) == len(jobs):
        return None
    return _by_share(earlier, [interval for interval in successes if interval.end <= minute])


def _without_success(
    jobs: Sequence[FailedJob], successes: Sequence[Interval], now: datetime
) -> datetime | None:
    """Apply the rules for the jobs that have failed since the last success."""
    never = datetime.min.replace(tzinfo=now.tzinfo) + DAY
    last = successes[0] if successes else Interval(never, never, 0)
    in_a_row = [job for job in jobs if job.first_failed_at >= last.end]
    # Counted up to the last success, so that a task doesn't become rare while it has no jobs.
    daily = sum(interval.done for interval in successes if interval.end > last.end - DAY)
    keeps_failing = any(job.keeps_failing for job in in_a_row)
    if len(in_a_row) >= IN_A_ROW or (daily < MIN_DAILY_SUCCESSES and keeps_failing):
        return min(job.first_failed_at for job in in_a_row)
    if now - last.end < HELD_UP:
        return None
    holders = [job for job in jobs if job.holds_up and _may_follow(job, last)]
    return min((job.first_failed_at for job in holders), default=None)


def _may_follow(job: FailedJob, success: Interval) -> bool:
    """Return whether a job that holds up others may have first failed after this success."""
    if job.died_at:
        # An hour hides the order of its jobs. Count a dead job only from the interval's last
        # minute, so that an incident that ended in that hour isn't reported again.
        return job.first_failed_at >= success.end - MINUTE
    # Such a job often fails in the same minute as the last success.
    return job.first_failed_at >= success.start


def _by_share(jobs: Sequence[FailedJob], successes: Sequence[Interval]) -> datetime | None:
    """Apply the second rule. Go back in time until RECOVERED successes in a row, at the most."""
    earlier = sorted(job.first_failed_at for job in jobs)
    failed: list[datetime] = []
    done = 0
    streak = 0
    for interval in successes:
        while earlier and earlier[-1] >= interval.end:
            failed.append(earlier.pop())
            streak = 0
        done += interval.done
        streak += interval.done
        # An hour hides the order of its jobs. Assume that its successes came last, so that an
        # incident that ended in that hour isn't reported again.
        is_hour = interval.end - interval.start >= HOUR
        if is_hour and streak >= RECOVERED and len(failed) < MIN_FAILED_JOBS:
            return None
        while earlier and earlier[-1] >= interval.start:
            failed.append(earlier.pop())
            streak = 0
        if streak >= RECOVERED or len(failed) + done >= WINDOW_JOBS:
            break
    else:
        failed += earlier
    is_failing = len(failed) >= max(MIN_FAILED_JOBS, MIN_FAILED_SHARE * (len(failed) + done))
    return min(failed) if is_failing else None
