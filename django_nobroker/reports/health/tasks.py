"""Checks of each task or handler: failures, crashes, missing code, run times and dead letters.

Pausing a task ends the warnings about it, because somebody has acted on them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

from ... import conf
from ...clock import Ahead
from ...exceptions import Interrupted, LeaseLost
from ...models import Attempt, Job, State
from ...outcomes import Retry
from ..schedules import DEPLOY_GRACE
from ..statistics import periods, stats
from . import backlogs
from .facts import Facts
from .failures import FailedAttempt
from .findings import Finding, Kind
from .incidents import TOLERATED
from .stalls import RECENT_ROWS

RETRY, LOST, INTERRUPTED = (
    f"{one.__module__}.{one.__name__}" for one in (Retry, LeaseLost, Interrupted)
)
# Deploys kill workers too, so a job is suspected only after it has lost N leases.
CRASHES = 3
# The suspicion ends once the job has been running or dead for N seconds.
CRASHED_WITHIN = 900
# The newest N tracebacks of a task that raises Retry are searched for another error.
TRACEBACKS = 20


def failing(facts: Facts) -> Iterator[Finding]:
    """Find the tasks with many failed attempts. Polls and a killed worker are no failures."""
    for one in facts.task_incidents.failing:
        attempts = [
            each for each in facts.failures_by_task.get(one.task, ()) if each.ended_at >= one.since
        ]
        queues = {each.queue for each in attempts} or {""}
        if all(facts.is_paused(one.task, queue) for queue in queues):
            continue
        figures = one.figures | {"failed_last_hour": one.failed_last_hour}
        finding = Finding(Kind.FAILING_TASK, task=one.task, since=one.since, figures=figures)
        if attempts:
            # A job that has succeeded since no longer shows its error.
            last = max(attempts, key=lambda each: (each.state != State.DONE, each.id))
            finding.queue, finding.job = last.queue, last.job
        if attempts and not one.during.dead:
            raised = [each for each in attempts if each.error_class not in (LOST, INTERRUPTED)]
            if not raised:
                continue
            if _are_polls(facts.alias, raised):
                finding.kind = Kind.POLLING
        yield finding


def _are_polls(alias: str, attempts: Sequence[FailedAttempt]) -> bool:
    """Return whether attempts raised Retry without an error behind it, but for a stray few."""
    ids = [one.id for one in attempts if one.error_class == RETRY]
    if len(ids) < (1 - TOLERATED) * len(attempts):
        return False
    # Python prints these words between chained exceptions.
    chained = Attempt.objects.using(alias).filter(traceback__contains="above exception")
    return chained.filter(pk__in=ids[-TRACEBACKS:]).count() <= TOLERATED * len(ids[-TRACEBACKS:])


def crashing(facts: Facts) -> Iterator[Finding]:
    """Find the tasks with a job whose workers keep dying. Such workers save no counts."""
    for task, attempts in facts.failures_by_task.items():
        by_job = defaultdict(list)
        for one in attempts:
            if one.error_class == LOST and not facts.is_paused(task, one.queue):
                by_job[one.job].append(one)
        if found := [losses for losses in by_job.values() if _keeps_crashing(losses)]:
            first, figures = found[0][0], {"jobs": len(found), "crashes": max(map(len, found))}
            yield Finding(
                Kind.CRASHING, first.queue, task, first.job, since=first.ended_at, figures=figures
            )


def _keeps_crashing(losses: Sequence[FailedAttempt]) -> bool:
    last = losses[-1]
    is_recent = last.age < CRASHED_WITHIN and last.state in (State.LEASED, State.DEAD)
    # Requeueing a job resets its attempts.
    return min(len(losses), last.attempts) >= CRASHES and (is_recent or last.state == State.READY)


def unknown(facts: Facts) -> Iterator[Finding]:
    """Find the tasks that workers can't import."""
    by_task = defaultdict(list)
    for share in facts.upcoming:
        if share.example.unknown_since and not facts.is_paused(share.task):
            by_task[share.task].append(share)
    for task, shares in by_task.items():
        job = min((one.example for one in shares), key=lambda job: job.pk)
        count = sum(one.jobs for one in shares)
        kind = Kind.AWAITING_DEPLOY if _may_be_deploying(facts, job) else Kind.UNKNOWN_TASK
        figures = {"jobs": count, "or_more": count >= backlogs.SAMPLE}
        yield Finding(kind, job.queue, task, job.pk, since=job.unknown_since, figures=figures)


def _may_be_deploying(facts: Facts, job: Any) -> bool:
    """Return whether a job's task may be unknown only because it is newer than a worker."""
    starts = [
        one.started_at
        for one in facts.workers
        if one.served.serves(job.queue) and not stats.is_gone(one, one.now)
    ]
    if starts and all(job.created_at < start < job.unknown_since for start in starts):
        return False
    grace = min(DEPLOY_GRACE, conf.current().options(job.queue).max_wait or DEPLOY_GRACE)
    return bool((facts.now - job.unknown_since).total_seconds() < grace)


def slower(facts: Facts) -> Iterator[Finding]:
    """Find the tasks whose median run time has risen."""
    for one in facts.task_incidents.slow:
        medians = {"seconds": one.during.run_time(50), "seconds_before": one.before.run_time(50)}
        yield Finding(Kind.SLOWER, task=one.task, since=one.since, figures=one.figures | medians)


def dead_letters(facts: Facts) -> list[Finding]:
    """Find the tasks with dead letters in the last week."""
    return count_dead(Job.objects.using(facts.alias).settled(State.DEAD))


def count_dead(jobs: Any) -> list[Finding]:
    """Count the last week of these dead jobs by task, the most frequent first."""
    dead = jobs.filter(finished_at__gt=Ahead(-periods.WEEK.seconds)).order_by("-finished_at", "-id")
    rows = list(dead.values_list("pk", "task", "queue", "finished_at")[:RECENT_ROWS])
    found: dict[str, Finding] = {}
    name_of = conf.current().task_or_handler
    for pk, path, queue, time in rows:
        task = name_of(path, queue)
        if (one := found.get(task or queue)) is None:
            figures = {"jobs": 0, "or_more": len(rows) == RECENT_ROWS, "last": time.isoformat()}
            one = found[task or queue] = Finding(
                Kind.DEAD_LETTERS, queue, task, pk, figures=figures
            )
        one.figures["jobs"] += 1
        one.since = time
    return sorted(found.values(), key=lambda one: -one.figures["jobs"])
