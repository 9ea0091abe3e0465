"""An operator cancels, requeues, edits and deletes jobs, from Python or in a terminal."""

import json
import shlex
from io import StringIO
from typing import NamedTuple

from django.db import transaction

from django_nobroker import Queue, QueueError, transitions
from tests.histories.ledger import FAILED, UNFINISHED, Entry, Request, Window
from tests.histories.project import QUEUES

from .base import (
    SOMETIMES,
    a_group,
    a_job,
    a_job_or_group,
    a_queue,
    action,
    filter_option,
    ids,
    jobs_in,
    nobroker,
    queryset,
)


class Cancellation(NamedTuple):
    """A cancellation in a terminal, with the command that it has printed."""

    request: Request
    # The jobs whose dependants an undo restores.
    parents: list[Entry]
    time: float
    undo_command: list[str]


def _has_batches(history):
    return history.ledger.batches and history.ledger.find(*FAILED)


def _a_batch(dice):
    job = dice.job(*FAILED)
    batches = dice.ledger.batches
    return dice.choice([name for name in batches if job in batches[name].members] or list(batches))


def _followers(ledger, parents):
    """Return the jobs behind these that were cancelled because of a dependency."""
    cancelled = [job for job in ledger.behind(parents) if job.state == "cancelled"]
    return [job for job in cancelled if job.row.error == "DependencyCancelled"]


# Cancelling


@action(
    "JobQuerySet.cancel",
    "Queue.cancel",
    needs=jobs_in(*UNFINISHED),
    who=a_job_or_group(*UNFINISHED),
    terminate=SOMETIMES,
)
def cancel(history, who, terminate=False):
    ledger = history.ledger
    jobs = ledger.find(*UNFINISHED, who=who)
    if len(jobs) == 1:
        count = Queue(jobs[0].options.queue).cancel(id=jobs[0].pk, terminate=terminate)
    else:
        count = queryset(ledger, who).cancel(terminate=terminate)
        # No undo restores what the site has cancelled too.
        for job in ledger.find("cancelled", who=who):
            job.cancelled_by = Request("cancel")
    ledger.observe(Request("cancel", jobs, count=count))


@action("nobroker cancel", "Batch.cancel", needs=jobs_in(*UNFINISHED), group=a_group(*UNFINISHED))
def cancel_group(history, group):
    ledger = history.ledger
    jobs = parents = ledger.find(*UNFINISHED, who=group)
    if not jobs:
        return
    if group in ledger.batches:
        parents = ledger.batches[group].members
        behind = ledger.behind(parents, with_cleanups=False)
        jobs = jobs + [job for job in behind if job.state in UNFINISHED]
    stderr = StringIO()
    nobroker("cancel", filter_option(ledger, group), "--yes", stderr=stderr)
    command = shlex.split(stderr.getvalue().partition(" nobroker ")[2])
    detached = set(jobs) - {*parents, *ledger.behind(parents, through_deleted=False)}
    request = Request("cancel", jobs, detached=detached)
    history.cancellation = Cancellation(request, parents, ledger.now, command)
    ledger.observe(request)


@action(needs=lambda history: history.cancellation, weight=3)
def undo(history):
    ledger = history.ledger
    cancellation = history.cancellation
    if cancellation is None:
        return
    history.cancellation = None
    stopped = [job for job in ledger.find("cancelled") if job.cancelled_by is cancellation.request]
    jobs = [job for job in stopped if not job.was_held]
    followers = [
        job
        for job in _followers(ledger, cancellation.parents)
        if job.changed_at >= cancellation.time and not job.was_held
    ]
    count = nobroker(*cancellation.undo_command, "--yes")["retried"]
    ledger.observe(Request("undo", jobs, followers, keep_times=True, count=count))


@action(
    "JobQuerySet.skip",
    "nobroker skip",
    needs=jobs_in(*FAILED),
    who=a_job_or_group(*FAILED),
    terminal=SOMETIMES,
)
def skip(history, who, terminal=False):
    ledger = history.ledger
    jobs = [job for job in ledger.find(*FAILED, who=who) if not job.is_merged]
    if terminal and jobs:
        nobroker("skip", *ids(jobs), "--yes")
    else:
        queryset(ledger, who).skip()
    ledger.skip(jobs)
    ledger.observe(Request("skip", jobs, _followers(ledger, jobs), keep_times=True))


@action("Batch.skip", needs=_has_batches, name=_a_batch)
def skip_batch(history, name):
    ledger = history.ledger
    if ledger.find(who=name):
        batch, members = ledger.batches[name]
        dead = ledger.find("dead", who=name)
        batch.skip()
        ledger.skip(dead + [job for job in members if job.is_deleted])
        ledger.observe(Request("skip", dead, _followers(ledger, members)))


# Requeueing


@action(
    "JobQuerySet.retry",
    needs=jobs_in(*FAILED),
    weight=2,
    who=a_job_or_group(*FAILED),
    delay=[0, 0, 40],
    keep_times=SOMETIMES,
)
def retry(history, who, delay=0, keep_times=False):
    ledger = history.ledger
    jobs = ledger.find(*FAILED, who=who)
    count = queryset(ledger, who).retry(delay=delay, keep_times=keep_times)
    ledger.observe(Request("retry", jobs, delay=delay, keep_times=keep_times, count=count))


@action("Queue.requeue_dead", needs=jobs_in("dead"), queue=a_queue("dead"))
def requeue_dead(history, queue=QUEUES[0]):
    jobs = history.ledger.find("dead", who=queue)
    history.ledger.observe(Request("retry", jobs, count=Queue(queue).requeue_dead()))


@action(
    "Batch.retry",
    needs=_has_batches,
    name=_a_batch,
    cancelled=[False, True, True],
    keep_times=[False, True],
)
def retry_batch(history, name, cancelled=False, keep_times=False):
    ledger = history.ledger
    if not ledger.find(who=name):
        return
    batch, members = ledger.batches[name]
    states = FAILED if cancelled else ("dead",)
    jobs = [job for job in ledger.find(*states, who=name) if name not in job.skipped_in]
    count = batch.retry(cancelled=cancelled, keep_times=keep_times)
    ledger.skip([job for job in members if job.is_deleted])
    followers = _followers(ledger, members)
    ledger.observe(Request("retry", jobs, followers, keep_times=keep_times, count=count))


@action("nobroker retry", needs=jobs_in(*FAILED), who=a_job_or_group(*FAILED))
def restart(history, who):
    if jobs := history.ledger.find(*FAILED, who=who):
        count = nobroker("retry", "--restart", *ids(jobs), "--yes")["restarted"]
        history.ledger.observe(Request("restart", jobs, count=count))


@action("JobQuerySet.rerun", needs=jobs_in("done"), who=a_job_or_group("done"))
def rerun(history, who):
    ledger = history.ledger
    jobs = ledger.find("done", who=who)
    ledger.observe(Request("rerun", jobs, count=queryset(ledger, who).rerun()))


@action("nobroker recover", needs=jobs_in("leased"))
def recover(history):
    printed = nobroker("recover")
    history.ledger.observe(Request("recover", count=len(printed["ready"] + printed["dead"])))


# Editing


@action(who=a_job_or_group("ready", "dead"), priority=[9, 0, -9])
def edit_priority(history, who, priority):
    ledger = history.ledger
    jobs = ledger.find("ready", "dead", who=who)
    count = transitions.edit(queryset(ledger, who), priority=priority)
    for job in jobs:
        job.priority = priority
        job.touched_at = ledger.now
    ledger.observe(Request("edit", jobs, count=count))


@action(who=a_job("ready", "dead"))
def edit_payload(history, who):
    ledger = history.ledger
    jobs = ledger.find("ready", "dead", who=who)
    count = transitions.edit(queryset(ledger, who), payload_text=json.dumps({"args": ["edited"]}))
    for job in jobs:
        job.value = "edited"
        job.touched_at = ledger.now
    ledger.observe(Request("edit", jobs, count=count))


@action("JobQuerySet.run_now", needs=jobs_in("ready"), who=a_job_or_group("ready"))
def run_now(history, who):
    queryset(history.ledger, who).run_now()
    _record_due_time(history.ledger, who, 0)


@action(
    "JobQuerySet.reschedule", needs=jobs_in("ready"), who=a_job_or_group("ready"), seconds=[5, 60]
)
def reschedule(history, who, seconds=60):
    ledger = history.ledger
    jobs = ledger.find("ready", who=who)
    try:
        count = queryset(ledger, who).reschedule(history.clock.ahead(seconds))
    except QueueError:
        if not any(job.deadline <= ledger.now + seconds for job in jobs if not job.has_started):
            raise
    else:
        _record_due_time(ledger, who, seconds)
        ledger.observe(Request("edit", jobs, count=count))


def _record_due_time(ledger, who, seconds):
    for job in ledger.find("ready", who=who):
        is_moved = seconds or job.row.due_at > ledger.now
        if is_moved and job.wakes_at and job.options.checkpoint == "sleep":
            job.wakes_at = Window.at(ledger.now)
        job.due = Window.at(ledger.now + seconds)
        job.touched_at = ledger.now


# Deleting


@action(
    "nobroker dlq", needs=jobs_in("dead"), weight=3, who=a_job_or_group("dead"), terminal=SOMETIMES
)
def discard(history, who, terminal=False):
    ledger = history.ledger
    jobs = ledger.find("dead", who=who)
    if terminal and jobs:
        count = nobroker("dlq", "--discard", *ids(jobs), "--yes")["discarded"]
    else:
        count = transitions.delete(queryset(ledger, who), states=["dead"])
    ledger.observe(Request("delete", jobs, count=count))


@action("JobQuerySet.delete", who=a_job(), as_model=SOMETIMES)
def delete(history, who, as_model=False):
    ledger = history.ledger
    jobs, rows = ledger.find(who=who), queryset(ledger, who)
    count = rows.delete()[0] if as_model else transitions.delete(rows)
    ledger.observe(Request("delete", jobs, count=count))


@action("Queue.purge", "nobroker purge", queue=a_queue(), state=[None, "done", *FAILED])
def purge(history, queue=QUEUES[0], state=None):
    ledger = history.ledger
    if state is None:
        ledger.observe(Request("delete", ledger.find(who=queue), count=Queue(queue).purge()))
    elif jobs := ledger.find(state, who=queue):
        count = nobroker("purge", queue, f"--state={state}", "--yes")["deleted"]
        ledger.observe(Request("compact" if state == "done" else "delete", jobs, count=count))


@action(
    "Queue.compact",
    "nobroker compact",
    needs=jobs_in("done", "cancelled"),
    queue=a_queue("done", "cancelled"),
    terminal=SOMETIMES,
)
def compact(history, queue=QUEUES[0], terminal=False):
    jobs = history.ledger.find("done", "cancelled", who=queue)
    # A transaction avoids the slow VACUUM.
    with transaction.atomic():
        if terminal and jobs:
            count = nobroker("compact", f"--queue={queue}", "--yes")["dropped"]
        else:
            count = Queue(queue).compact().removed
    history.ledger.observe(Request("compact", jobs, count=count))
