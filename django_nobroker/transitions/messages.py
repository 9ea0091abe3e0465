"""Stores messages for jobs, and wakes the jobs that wait for them.

Three transactions touch a message: its sender's, the checkpoint of `job.receive()`, and the one
that suspends the job. Each locks the job's row before it reads the message's, so the later of
the send and the suspension sees the other, and wakes the job.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import connections, transaction
from django.db.models import F

from .. import sql
from ..clock import Now
from ..exceptions import QueueError
from ..models import UNFINISHED, Job, State, Step
from .gates import events
from .moves import Outcome
from .notifications import announce
from .repeats import repeated

BATCH = 500
# The characters of messages per INSERT: MySQL limits the size of a statement.
INSERT_SIZE = 250_000
# A dead job keeps a message for its retry.
RECIPIENTS = (*UNFINISHED, State.DEAD)


def send(alias: str, ids: Collection[int], name: str, text: str) -> dict[int, str]:
    """Store a message for these jobs, for all or none; return the state of each that took it.

    A merged duplicate stands for its survivor. A job does not take it if it is done or cancelled,
    or has a message of this name. Raises QueueError if a job has a step of this name.
    """
    connection = connections[alias]
    sql.dialect(connection).refuse_large(connection, text, f"Message {name!r}")

    def send_all() -> dict[int, str]:
        reached: dict[int, str] = {}
        seen, todo = set(ids), sorted(ids)
        with transaction.atomic(using=alias):
            while todo:
                jobs, todo = _lock(alias, todo[:BATCH]), todo[BATCH:]
                recipients = {job.pk: job for job in jobs if job.state in RECIPIENTS}
                reached |= _send(alias, recipients, name, text)
                # A round may have merged them since the caller looked.
                merged = {job.merged_into for job in jobs if job.state == State.CANCELLED}
                todo += sorted(survivors := {pk for pk in merged if pk} - seen)
                seen |= survivors
        return reached

    return repeated(alias, send_all)


def _lock(alias: str, ids: Sequence[int]) -> list[Job]:
    """Lock jobs, and return them as they are now."""
    connection = connections[alias]
    dialect, jobs = sql.dialect(connection), Job.objects.using(alias).all()
    dialect.lock_jobs(connection, ids)
    # A write, because a lock alone lets a REPEATABLE READ transaction that waited for it go on
    # with a snapshot that lacks the message. It also takes SQLite's lock before any read.
    dialect.update(jobs, ids, {"fence": F("fence")})
    rows = dialect.with_ids(jobs, ids).only("queue", "job_id", "state", "merged_into")
    if dialect.has_one_snapshot(connection):
        rows = rows.select_for_update()
    return list(rows)


def _send(alias: str, jobs: Mapping[int, Job], name: str, text: str) -> dict[int, str]:
    steps = Step.objects.using(alias)
    found = _steps(alias, jobs, [name])
    for step in found:
        if step.kind != Step.Kind.MESSAGE:
            raise name_taken(jobs[step.job_id], step)
    awaited = [step for step in found if not step.has_message]
    steps.filter(pk__in=[step.pk for step in awaited]).update(value=text, finished_at=None)
    early = sorted(jobs.keys() - {step.job_id for step in found})
    steps.bulk_create(
        [Step(job_id=pk, name=name, kind=Step.Kind.MESSAGE, value=text) for pk in early],
        batch_size=max(INSERT_SIZE // len(text), 1),
    )
    _wake(alias, [step.job_id for step in awaited if step.finished_at is None])
    return {pk: jobs[pk].state for pk in (*early, *(step.job_id for step in awaited))}


def name_taken(job: Job, step: Step) -> QueueError:
    """Return the error for a message that is named like a step, loop or sleep of its job."""
    return QueueError(
        f"Cannot send {step.name!r} to {job}, which uses that name for job.{step.kind}(). Give "
        "the message another name."
    )


def suspended(alias: str, snoozes: Sequence[Outcome]) -> None:
    """Wake the jobs that this transaction has just suspended, if their messages have arrived."""
    if awaited := {one.job.id: name for one in snoozes if (name := one.values.get("message"))}:
        arrived = [step for step in _steps(alias, awaited, {*awaited.values()}) if step.has_message]
        _wake(alias, [step.job_id for step in arrived if step.name == awaited[step.job_id]])


def hand_over(alias: str, merged: Mapping[int, int]) -> None:
    """Send the messages of duplicates that were just merged to the jobs that replace them."""
    if not merged:
        return
    found = Step.objects.using(alias).filter(job__in=list(merged), kind=Step.Kind.MESSAGE)
    for step in found.exclude(value=None).order_by("pk"):
        pk = step.job_id
        while pk in merged:
            pk = merged[pk]
        # A name that the survivor uses for a step must not keep the round from committing.
        with suppress(QueueError):
            send(alias, [pk], step.name, step.value or "")


def _steps(alias: str, jobs: Collection[int], names: Collection[str]) -> list[Any]:
    """Return the current steps of locked jobs, without their values."""
    steps = Step.objects.using(alias).filter(job__in=list(jobs), name__in=names)
    if sql.dialect(connections[alias]).has_one_snapshot(connections[alias]):
        steps = steps.select_for_update()
    return list(steps.without_values())


def _wake(alias: str, ids: Sequence[int]) -> None:
    """Make those of these locked jobs due that are suspended. Their gates still apply."""
    if not ids:
        return
    connection = connections[alias]
    dialect, jobs = sql.dialect(connection), Job.objects.using(alias).all()
    later = dialect.with_ids(jobs, ids).filter(state=State.READY, available_at__gt=Now())
    if dialect.has_one_snapshot(connection):
        later = later.select_for_update()
    if rows := list(later.values_list("pk", "gated", "queue")):
        gated = {pk: is_gated for pk, is_gated, _ in rows}
        make_due = partial(dialect.update, jobs, values={"available_at": Now()})
        events.operate(alias, gated, make_due, list(gated))
        announce(connection, {queue for *_, queue in rows})
