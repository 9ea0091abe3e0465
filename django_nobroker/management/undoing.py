"""The undo of a cancellation: the command that `cancel` prints, and `retry --keep-times`.

An undo restores only the jobs that the cancellation stopped. If a job may have run, it stays
cancelled and is named, because a person can still retry it but can't take back a second run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from django.db.models import Q

from django_nobroker import transitions
from django_nobroker.exceptions import JobMerged
from django_nobroker.models import Job, JobQuerySet, State
from django_nobroker.reports.jobs import cancellations
from django_nobroker.reports.search import selection
from django_nobroker.transitions import dependants
from django_nobroker.transitions.operate import CHUNK
from django_nobroker.transitions.periodic import database_time
from django_nobroker.values.chunks import chunked
from django_nobroker.values.failures import Failure

from .base import Verb, counted
from .selecting import FILTERS

# SQLite's clock counts milliseconds, and --before is exclusive.
CLOCK_STEP = timedelta(milliseconds=1)
MERGED_CLASS = Failure.of(JobMerged()).error_class


class Cancellation:
    """Notes when `cancel` changes jobs, so that it can print the command that undoes it."""

    # When the change began, by the database's clock. That is after the question was answered.
    since: datetime | None = None

    def __init__(self, verb: Verb, alias: str) -> None:
        self._verb = verb
        self._alias = alias

    def timed(self, cancel: Callable[..., int], *args: Any, **kwargs: Any) -> int:
        """Call `cancel`, which may be one of several parts of the cancellation."""
        self.since = self.since or database_time(self._alias)
        return cancel(*args, **kwargs)

    def print_undo(self) -> None:
        """Print the command, unless nothing was cancelled or the jobs were named."""
        options = self._verb.options
        if self.since is None or options["jobs"] or not options["verbosity"]:
            return
        before = database_time(self._alias) + CLOCK_STEP
        # With "=", a value that starts with a hyphen isn't taken for an option.
        filters = [f"--{name}={options[name]}" for name in FILTERS if options[name] is not None]
        period = [f"--since={self.since.isoformat()}", f"--before={before.isoformat()}"]
        command = self._verb.command_line("retry", "--keep-times", *filters, *period)
        self._verb.stdout.flush()
        self._verb.warn(f"To undo this, run:\n  {command}")


def undo(verb: Verb, jobs: JobQuerySet) -> None:
    """Confirm, requeue dead or cancelled jobs at their times, and say which jobs are left out."""
    options = verb.options
    if options["jobs"]:
        stopped = jobs
    else:
        stopped = _without_merged_and_expired(verb, jobs)
        jobs = _without_held(verb, stopped)
    for caution in cancellations.count_cancelled(jobs).cautions():
        verb.warn(caution)
    since = selection.parse_time(options["since"]) if options["since"] else None
    # Found first, because the filters no longer match a job once it is requeued.
    gates = _gates_of_dependants(stopped, options["batch"]) if since else set()
    waiting = dependants.cancelled_since(jobs.db, gates, since) if since else set()

    total, requeue = verb.count_for_question(jobs, partial(transitions.requeue, keep_times=True))
    if not (total or waiting):
        verb.say("No jobs matched, so nothing was retried.", retried=0)
        return
    others = " and their cancelled dependants" if waiting else ""
    verb.ask(f"Requeue {counted(total)}{others}, keeping scheduled times?")
    revive = partial(dependants.revive, jobs.db, gates, among=waiting)
    try:
        count = verb.change(jobs, requeue, total, "retried", "job")
    except KeyboardInterrupt:
        # Running the command again wouldn't find the dependants of the jobs that are requeued.
        revive()
        raise
    count += revive()
    verb.say(f"{counted(count)} retried.", retried=count)
    warn_of_left_out(verb, jobs, waiting)


def _without_merged_and_expired(verb: Verb, jobs: JobQuerySet) -> JobQuerySet:
    """Leave out the jobs that nobody has cancelled, unless --error names their class."""
    error = (verb.options["error"] or "").lower()
    kinds = [
        (MERGED_CLASS, cancellations.MERGED, "merged job"),
        (cancellations.EXPIRED_CLASS, cancellations.EXPIRED, "expired job"),
    ]
    for path, condition, what in kinds:
        name = path.rpartition(".")[2]
        if error in (path.lower(), name.lower()):
            continue
        if count := jobs.filter(condition).count():
            verb.warn(
                f"Leaving out {counted(count, what)}, which nobody cancelled. To run such jobs, "
                f"pass their IDs or --error {name}."
            )
        jobs = jobs.exclude(condition)
    return jobs


def _without_held(verb: Verb, jobs: JobQuerySet) -> JobQuerySet:
    """Leave out the jobs that a worker held, and print their IDs."""
    ids = sorted(jobs.filter(cancellations.HELD).values_list("pk", flat=True))
    if ids:
        since = [f"--since={verb.options['since']}"] if verb.options["since"] else []
        command = verb.command_line("retry", "--keep-times", *since, "ID")
        verb.warn(
            f"Leaving out {counted(len(ids))} that a worker held, which may have finished anyway: "
            f"{' '.join(map(str, ids))}\n"
            f"Check whether each did its work. If it didn't, run:\n  {command}"
        )
    return jobs.exclude(cancellations.HELD)


def _gates_of_dependants(jobs: JobQuerySet, batch: str | None) -> set[str]:
    gates = dependants.gates_after(jobs)
    if batch is not None:
        # Cancelling a batch also cancels the dependants of its members that were done.
        gates |= dependants.gates_of(selection.find_batch(jobs.db, batch))
    return gates


def warn_of_left_out(verb: Verb, jobs: JobQuerySet, more: Collection[int] = ()) -> None:
    """After a retry, say how many of these jobs and IDs stay cancelled for their dependencies."""
    is_left = Q(state=State.CANCELLED, gated=True)
    left = set(jobs.filter(is_left).values_list("pk", flat=True))
    for ids in chunked(sorted(more), CHUNK):
        others = Job.objects.using(jobs.db).filter(is_left, pk__in=ids)
        left.update(others.values_list("pk", flat=True))
    if left:
        verb.warn(
            f"Left out {counted(len(left))} waiting for a cancelled job. Retry or skip that job "
            "first."
        )
