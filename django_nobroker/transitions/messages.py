"""Sends messages to jobs, and wakes the jobs that wait for them.

A sender only inserts a `Message`, so its transaction locks nothing that a running job needs. After
the commit, the message is delivered: it becomes a step of its job. The sender tries that first.
If it fails, the job's next `receive()` or any worker's maintenance does it.

Three transactions touch that step: the delivery, the checkpoint of `job.receive()`, and the one
that suspends the job. Each locks the job's row first, so the later of the delivery and the
suspension sees the other, and wakes the job.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from django.db import Error, IntegrityError, connections, transaction
from django.db.models import F, Subquery

from .. import compat, sql
from ..db.clock import Ahead, Now
from ..exceptions import QueueError
from ..models import Job, Message, State, Step
from ..models.conditions import PerRow
from ..tasks import forwarding
from ..values.chunks import chunked
from . import duplicates
from .conflicts import retry_on_conflict
from .gates import inbox
from .moves import Settlement
from .notifications import announce

logger = logging.getLogger("django_nobroker")

CHUNK = 500
# The characters of messages per INSERT: MySQL limits the size of a statement.
INSERT_SIZE = 250_000
# Seconds for which a delivered row stops a second sender, whose snapshot may not show the step.
KEEP_DELIVERED = 3600.0
# Seconds before each further try of a sender to deliver to a job that is locked.
PAUSES = (0.005, 0.02, 0.05, 0.1)
_READ = ("queue", "job_id", "state", "attempts", "unknown_since", "merged_into", "task", "backend")


def send(
    alias: str, ids: Collection[int], name: str, text: str, *, replace: bool = False
) -> dict[int, str]:
    """Send a message to these jobs, to all or none; return the state of each that took it.

    A merged duplicate stands for its survivor. A job does not take it if it is done or forwarded
    or, without `replace`, has a message of this name. Raises QueueError if a job has a step of this
    name, or a message that cannot be replaced.
    """
    connection = connections[alias]
    dialect = sql.dialect(connection)
    dialect.refuse_large(connection, text, f"Message {name!r}")

    def send_all() -> dict[int, str]:
        reached: dict[int, str] = {}
        with transaction.atomic(using=alias):
            dialect.take_write_lock(connections[alias])
            for jobs in _recipients(alias, ids):
                reached |= {pk: jobs[pk].state for pk in _send(alias, jobs, name, text, replace)}
            if reached and compat.in_test_case(connection):
                _deliver_sent(alias, reached)
            elif reached:
                transaction.on_commit(lambda: _deliver_sent(alias, reached), using=alias)
        return reached

    return retry_on_conflict(alias, send_all)


def _recipients(alias: str, ids: Collection[int]) -> Iterator[dict[int, Job]]:
    """Yield, in chunks, those of these jobs that take messages, then the survivors of the rest."""
    dialect = sql.dialect(connections[alias])
    rows = Job.objects.using(alias).only(*_READ)
    seen = set(ids)
    while ids:
        merged = []
        for some in chunked(sorted(ids), CHUNK):
            jobs = list(dialect.with_ids(rows, some))
            yield {job.pk: job for job in jobs if is_recipient(job)}
            merged += [job.pk for job in jobs if job.merged_into]
        ids = {*duplicates.survivors(alias, merged).values()} - seen
        seen |= ids


def is_recipient(job: Job) -> bool:
    """Return whether a job takes messages. A dead or cancelled one keeps them for its retry."""
    is_over = job.state == State.DONE or (job.state == State.CANCELLED and job.merged_into)
    return not (is_over or forwarding.obstacle(job.task, job.backend))


def may_replace(job: Job) -> bool:
    """Return whether a job is dead, cancelled or retrying, so its messages can be corrected."""
    has_failed = bool(job.attempts or job.unknown_since)
    return job.state in (State.DEAD, State.CANCELLED) or (job.state == State.READY and has_failed)


def _send(alias: str, jobs: Mapping[int, Job], name: str, text: str, replace: bool) -> set[int]:
    rows = Message.objects.using(alias)
    # Before the steps, so that a message which is delivered in between is seen at least once.
    sent = list(rows.filter(job__in=list(jobs), name=name).defer("value"))
    steps = Step.objects.using(alias).filter(job__in=list(jobs), name=name).without_values()
    for step in steps:
        if step.kind != Step.Kind.MESSAGE:
            raise name_taken(jobs[step.job_id], step)
    taken = {step.job_id for step in steps if step.has_message}
    taken |= {message.job for message in sent if message.delivered_at is None}
    # These jobs have been restarted since.
    if outdated := [message.pk for message in sent if message.job not in taken]:
        sql.dialect(connections[alias]).delete_rows(connections[alias], Message, outdated)
    new = _insert(alias, sorted(jobs.keys() - taken), name, text)
    if not replace:
        return new
    for pk in sorted(jobs.keys() - new):
        if not may_replace(jobs[pk]):
            raise not_replaceable(jobs[pk], name)
        # In place, so that a retry in the same transaction cannot get the old value.
        rows.filter(job=pk, name=name, delivered_at=None).update(value=text)
        Step.objects.using(alias).filter(job=pk, name=name).exclude(value=None).update(value=text)
    return set(jobs)


def _insert(alias: str, ids: Sequence[int], name: str, text: str) -> set[int]:
    """Insert a message for each job; return those for which no other sender was first."""
    if not ids:
        return set()
    with suppress(IntegrityError), transaction.atomic(using=alias):
        Message.objects.using(alias).bulk_create(
            [Message(job=pk, name=name, value=text) for pk in ids],
            batch_size=max(INSERT_SIZE // len(text), 1),
        )
        return set(ids)
    return {pk for pk in ids if len(ids) > 1 and _insert(alias, [pk], name, text)}


def name_taken(job: Job, step: Step) -> QueueError:
    """Return the error for a message that is named like a step, loop or sleep of its job."""
    return QueueError(
        f"Cannot send {step.name!r} to {job}, which uses that name for job.{step.kind}(). Give "
        "the message another name."
    )


def not_replaceable(job: Job, name: str) -> QueueError:
    """Return the error for replacing a message that its job may be acting on."""
    return QueueError(
        f"Cannot replace the message {name!r} of {job}, which is not dead, cancelled or retrying. "
        "Wait until it has failed, or cancel it first."
    )


def _deliver_sent(alias: str, ids: Collection[int]) -> None:
    # The messages are committed, so an error here only leaves them to a worker.
    with suppress(Error):
        delivered = {pk for some in chunked(sorted(ids), CHUNK) for pk in _deliver(alias, some)}
        if len(ids) > CHUNK or delivered.issuperset(ids):
            return
        # A worker locks a job only for moments, and would deliver the message a second later.
        left = Message.objects.using(alias).filter(delivered_at=None).values_list("job", flat=True)
        for pause in PAUSES:
            if not (ids := list(left.filter(job__in=list(ids)))):
                break
            time.sleep(pause)
            _deliver(alias, ids)


def deliver(alias: str) -> bool:
    """Deliver a batch of the messages that their senders have left; return whether any were."""
    cursor = 0
    while ids := [pk for (pk,) in _undelivered(alias).rows(cursor=cursor)]:
        if _deliver(alias, ids):
            return True
        cursor = ids[-1]
    return False


@lru_cache
def _undelivered(alias: str) -> sql.Precompiled:
    cursor = sql.GivenParameter("cursor", Message._meta.get_field("job"))
    rows = Message.objects.using(alias).filter(delivered_at=None, job__gt=cursor)
    return sql.Precompiled.of(rows.order_by("job").values_list("job")[:CHUNK])


def _deliver(alias: str, ids: Collection[int]) -> set[int]:
    """Deliver the messages of those of these jobs that aren't locked; return those that had any."""
    connection, found = connections[alias], duplicates.survivors(alias, ids)
    with sql.dialect(connection).read_committed(connection):
        locked = _lock(alias, {*found.values()}, skip_locked=True)
        # The messages of a job that was deleted go nowhere.
        targets = {pk: found.get(pk) for pk in ids if pk not in found or found[pk] in locked}
        delivered = deliver_to(alias, targets)
        # A round may have merged some since they were looked up.
        hand_over(alias, {pk: into for pk, into in locked.items() if into})
    return delivered


def deliver_to(alias: str, targets: Mapping[int, int | None]) -> set[int]:
    """Deliver the messages of some jobs, each to a job that this transaction has locked."""
    connection, rows = connections[alias], Message.objects.using(alias)
    waiting = rows.filter(job__in=list(targets), delivered_at=None)
    if not (ids := list(waiting.values_list("pk", flat=True))):
        return set()
    waiting = rows.filter(pk__in=ids, delivered_at=None).order_by("pk")
    # A locked one is being replaced.
    skip = connection.features.has_select_for_update_skip_locked
    found = list(waiting.select_for_update(skip_locked=skip).values_list("pk", "job", "name"))
    # The values may be large, so the database copies them.
    steps = [
        Step(job_id=target, name=name, value=Subquery(rows.filter(pk=pk).values("value")))
        for pk, job, name in found
        if (target := targets[job])
    ]
    _store(alias, steps)
    rows.filter(pk__in=[pk for pk, *_ in found]).update(value=None, delivered_at=Now())
    return {job for _, job, _ in found}


def _lock(alias: str, ids: Collection[int], *, skip_locked: bool = False) -> dict[int, int | None]:
    """Lock jobs; return those that were locked, each with the job that it is merged into."""
    connection = connections[alias]
    dialect, jobs = sql.dialect(connection), Job.objects.using(alias).all()
    read = partial(dialect.read_jobs, connection, ("id", "merged_into"))
    found = None
    if skip_locked and connection.features.has_select_for_update:
        ids = found = dict(read(ids, lock=True))
    # A write, because a lock alone lets a REPEATABLE READ transaction that waited for it go on
    # with a snapshot that lacks the message. It also takes SQLite's lock before any read.
    dialect.update(jobs, list(ids), {"fence": F("fence")})
    return dict(read(ids)) if found is None else found


def _store(alias: str, messages: Sequence[Step]) -> None:
    """Save messages as steps of locked jobs, unless they have them, and wake those that wait."""
    first = {(step.job_id, step.name): step for step in reversed(messages)}
    awaited, waiting = [], []
    for step in _steps(alias, {pk for pk, _ in first}, {name for _, name in first}):
        if (message := first.pop((step.job_id, step.name), None)) is None or step.has_message:
            continue
        if step.kind != Step.Kind.MESSAGE:
            text = "A message for job %s was dropped, because the job has a step of that name."
            logger.warning(text, step.job_id, extra={"job_id": step.job_id})
            continue
        if step.finished_at is None:
            waiting.append(step.job_id)
        step.value, step.finished_at = message.value, None
        awaited.append(step)
    for step in first.values():
        step.kind = Step.Kind.MESSAGE
    Step.objects.using(alias).bulk_update(awaited, ["value", "finished_at"], batch_size=100)
    sql.dialect(connections[alias]).insert_steps(connections[alias], [*reversed(first.values())])
    _wake(alias, waiting)


def suspended(alias: str, snoozes: Sequence[Settlement]) -> None:
    """Wake the jobs that this transaction has just suspended, if their messages have arrived."""
    if awaited := {one.job.id: name for one in snoozes if (name := one.values.get("message"))}:
        arrived = [step for step in _steps(alias, awaited, {*awaited.values()}) if step.has_message]
        _wake(alias, [step.job_id for step in arrived if step.name == awaited[step.job_id]])


def hand_over(alias: str, merged: Mapping[int, int]) -> None:
    """Give the messages of duplicates that were just merged to the jobs that replace them."""
    if not merged:
        return
    found = Step.objects.using(alias).filter(job__in=list(merged), kind=Step.Kind.MESSAGE)
    for step in found.exclude(value=None).order_by("pk"):
        survivor = duplicates.survivors(alias, [step.job_id])[step.job_id]
        _lock(alias, [survivor])
        _store(alias, [Step(job_id=survivor, name=step.name, value=step.value)])


def prune(alias: str) -> int:
    """Delete a batch of the rows of delivered messages; return how many."""
    old = Message.objects.using(alias).filter(delivered_at__lt=Ahead(-KEEP_DELIVERED))
    if ids := list(old.values_list("pk", flat=True)[:CHUNK]):
        sql.dialect(connections[alias]).delete_rows(connections[alias], Message, ids)
    return len(ids)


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
    later = dialect.with_ids(jobs, ids).filter(PerRow(state=State.READY, available_at__gt=Now()))
    if dialect.has_one_snapshot(connection):
        later = later.select_for_update()
    if rows := list(later.values_list("pk", "gated", "queue")):
        gated = {pk: is_gated for pk, is_gated, _ in rows}
        make_due = partial(dialect.update, jobs, values={"available_at": Now()})
        inbox.operate(alias, gated, make_due, list(gated))
        announce(connection, {queue for *_, queue in rows})
