"""enqueue: nothing -> ready, in the caller's own transaction.

Everything is checked before the first statement, so that an error leaves the caller's transaction
usable.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import lru_cache, partial
from types import NoneType
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.functional import cached_property

from .. import compat, conf, sql
from ..clock import Ahead
from ..exceptions import QueueError, SerializationError
from ..gates import Gates, override
from ..integrations import adapters, telemetry
from ..middleware import chain
from ..models import Job, State
from ..policies import ON_DEAD, TIMEOUT, checked_attempts, checked_limit, policy_of
from ..signals import job_enqueued
from ..sql.rows import instance
from ..tasks import forwarding
from ..values import metadata, payloads
from ..values.arguments import Expires, checked_expires, checked_time, seconds_of, whole_number
from ..values.keys import checked_key, subject_of
from .conflicts import despite_cursor, retry_on_conflict
from .gates.inbox import are_blocked
from .gates.issuing import Issuer, resolve
from .notifications import GATES, announce, lane_name

if TYPE_CHECKING:
    from ..tasks.framework import Task

logger = logging.getLogger("django_nobroker")

MAX_TRIES = 5
Insert = Callable[[BaseDatabaseWrapper, "EnqueueOptions", sql.NewJobs, list[str]], list[Job]]


@dataclass(frozen=True, kw_only=True)
class EnqueueOptions:
    """The options of an enqueue, which are checked at the first use."""

    queue: str
    max_attempts: int
    priority: int = 0
    delay: float | timedelta = 0.0
    run_after: datetime | None = None
    expires: Expires | None = None
    job_id: str | None = None
    subject: str | models.Model | None = None
    task: str = ""
    backend: str = ""
    gates: Gates | None = None
    # None: ask the middleware at each enqueue.
    metadata: Mapping[str, Any] | None = None
    system_metadata: Mapping[str, Any] | None = None

    @cached_property
    def notification(self) -> str:
        """The name to notify of: the lane of jobs that are due at once, else the queue."""
        if self.delay or self.run_after is not None:
            return self.queue
        return lane_name(self.queue, self.priority)

    @cached_property
    def new(self) -> sql.NewJobs:
        """The rows to insert, without their payloads; raises QueueError for bad options."""
        delay = seconds_of(self.delay, "delay")
        if self.run_after is not None and delay:
            raise QueueError("Pass either delay or run_after, not both.")
        columns: dict[str, Any] = {
            "queue": self.queue,
            "task": self.task,
            "backend": self.backend,
            "priority": whole_number(self.priority, "priority", least=-100, most=100),
            "max_attempts": checked_attempts(self.max_attempts),
            "job_id": checked_key(self.job_id, "job_id"),
            "subject": subject_of(self.subject),
        }
        run_after = checked_time(self.run_after, "run_after")
        if (expires := checked_expires(self.expires)) is not None:
            columns["expires_at"] = expires if isinstance(expires, datetime) else Ahead(expires)
            if self.expires_first:
                # Make it due when it expires, so that a claim cancels it then.
                delay, run_after = (
                    (0, expires) if isinstance(expires, datetime) else (expires, None)
                )
        return sql.NewJobs(columns, delay, run_after)

    @cached_property
    def expires_first(self) -> bool:
        """Whether the job expires before it is due, and so can never run."""
        due = checked_time(self.run_after, "run_after") or seconds_of(self.delay, "delay")
        expires = checked_expires(self.expires)
        return bool(due and expires is not None and _is_before(expires, due))


def _is_before(first: float | datetime, second: float | datetime) -> bool:
    """Compare two times, each a datetime or seconds from now."""
    now = time.time()
    a, b = (at.timestamp() if isinstance(at, datetime) else now + at for at in (first, second))
    return a < b


_cached_options = lru_cache(typed=True)(EnqueueOptions)


def options_of(**given: Any) -> EnqueueOptions:
    """Return these options, cached with their checks and their INSERT if they are plain values."""
    if given.get("job_id") is not None or given.get("subject") is not None:
        # These rarely repeat, and would evict the options that do.
        return EnqueueOptions(**given)
    is_plain = {*map(type, given.values())} <= {str, int, float, NoneType}
    return _cached_options(**given) if is_plain else EnqueueOptions(**given)


def task_options(task: Task[..., Any], /, **overrides: Any) -> EnqueueOptions:
    """Return the options of a task's jobs, from the task, its policy and its queue."""
    policy = policy_of(task.func)
    queue = overrides.get("queue", task.queue_name)
    if attempts := policy.max_attempts:
        option = getattr(task.get_backend(), "forward_to", None)
        attempts = forwarding.attempts(task, forwarding.target(task, task.backend, option))
    # A Task that was made for another backend lacks the fields of JobTask.
    expires = getattr(task, "expires", None)
    own_gates = getattr(task, "gates", None)
    system: dict[str, Any] = {ON_DEAD: policy.hook} if policy.on_dead else {}
    if timeout := checked_limit(getattr(task, "timeout", None), "timeout"):
        system[TIMEOUT] = timeout
    given = {
        "queue": queue,
        "task": task.module_path,
        "backend": task.backend,
        "priority": task.priority,
        "run_after": task.run_after,
        "max_attempts": attempts or conf.current().options(queue).max_attempts,
        "expires": policy.expires if expires is None else expires,
        "job_id": getattr(task, "job_id", None),
        "subject": getattr(task, "subject", None),
        "gates": override(policy.gates, own_gates),
        "system_metadata": _with_gates(system or None, own_gates),
    }
    return options_of(**(given | overrides))


def on_commit(write: Callable[[EnqueueOptions], object], options: EnqueueOptions) -> None:
    """Check the options now, and call `write` with them when COMMIT_DATABASE commits."""
    # By then the caller may have left the context that middleware records, such as a tenant.
    options = replace(options, metadata=deepcopy(chain.collect_metadata()))
    _with_metadata(options.new, options)
    transaction.on_commit(lambda: write(options), using=conf.current().commit_database)


def enqueue(alias: str, payload: Any, options: EnqueueOptions) -> Job:
    """Write one job, or return the job in its queue that has the same key, unchanged.

    Raises SerializationError and QueueError before anything is written.
    """
    return enqueue_texts(alias, [payloads.encode(payload)], options)[0]


def enqueue_text(alias: str, text: str, options: EnqueueOptions, **flags: bool) -> Job:
    """Write one job, as `enqueue` does, whose payload is JSON text from `payloads.encode`."""
    return enqueue_texts(alias, [text], options, **flags)[0]


def enqueue_many(alias: str, values: Iterable[Any], options: EnqueueOptions) -> list[Job]:
    """Write one job for each payload, all or none; return them in the same order."""
    texts = [payloads.encode(value, f"payloads[{index}]") for index, value in enumerate(values)]
    return enqueue_texts(alias, texts, options)


def enqueue_texts(
    alias: str,
    texts: list[str],
    options: EnqueueOptions,
    *,
    signal: bool = True,
    is_free: bool = False,
    with_times: bool = False,
) -> list[Job]:
    """Write a job for each JSON text, all or none. Every enqueue ends here.

    Without `signal`, the caller sends `job_enqueued`. With `is_free`, the caller knows that no job
    has the key, and that nobody else writes one. `with_times` loads `created_at` even where that
    takes a second query.
    """
    new, connection = options.new, connections[alias]
    if not texts:
        return []
    is_keyed = options.job_id is not None and not is_free
    if is_keyed and len(texts) > 1:
        raise QueueError(
            "A job_id identifies a single job. Omit it, or enqueue these jobs one by one."
        )
    insert: Insert = _insert_keyed if is_keyed else _insert
    if with_times and not connection.features.can_return_columns_from_insert:
        insert = partial(_insert_and_load_times, insert)
    if gates := resolve(options.gates, new, texts):
        insert = partial(_insert_gated, insert, gates)
    insert = partial(despite_cursor, insert)

    if telemetry.is_on() and not adapters.is_traced("opentelemetry", options.task, options.backend):
        jobs = telemetry.send(
            options.queue,
            lambda parent: insert(
                connection,
                options,
                _with_metadata(new.with_columns(traceparent=parent), options),
                texts,
            ),
        )
    else:
        jobs = insert(connection, options, _with_metadata(new, options), texts)
    if options.expires is not None and options.expires_first and jobs[0].created:
        logger.warning(
            "%s expires before it is due, so it will never run. A duration counts from the "
            "enqueue: pass a longer one, or a datetime, as expires.",
            jobs[0],
            extra={"job_id": jobs[0].id, "queue": options.queue},
        )
    if signal and jobs[0].created:
        signal_enqueued(alias, jobs)
    return jobs


def _with_metadata(new: sql.NewJobs, options: EnqueueOptions) -> sql.NewJobs:
    values = chain.collect_metadata() if options.metadata is None else options.metadata
    system = options.system_metadata
    if not options.task:
        system = _with_gates(system, options.gates)
    if metadata.marks_unmailed.get():
        system = {**(system or {}), metadata.UNMAILED: True}
    if not (values or system):
        return new
    try:
        return new.with_columns(metadata_text=metadata.encode(values, system))
    except SerializationError as error:
        raise SerializationError(
            f"Nothing was enqueued in queue {options.queue}: {error}"
        ) from None


def _with_gates(system: Mapping[str, Any] | None, gates: Gates | None) -> Mapping[str, Any] | None:
    if gates is None or not (stored := gates.as_json()):
        return system
    return {**(system or {}), metadata.GATES: stored}


def _insert(
    connection: BaseDatabaseWrapper, options: EnqueueOptions, new: sql.NewJobs, texts: list[str]
) -> list[Job]:
    jobs = sql.dialect(connection).insert(connection, new, texts)
    _announce(connection, options, new)
    return jobs


def _announce(connection: BaseDatabaseWrapper, options: EnqueueOptions, new: sql.NewJobs) -> None:
    needs_round = "gated" in new.columns and are_blocked(new)
    announce(connection, [options.queue + GATES if needs_round else options.notification])


def _insert_and_load_times(
    insert: Insert,
    connection: BaseDatabaseWrapper,
    options: EnqueueOptions,
    new: sql.NewJobs,
    texts: list[str],
) -> list[Job]:
    # A transaction keeps workers from deleting the jobs before they are read. Don't open one inside
    # the caller's, which an error would mark for rollback, or for a `job_id`, whose existing job a
    # snapshot could hide.
    is_own = not connection.in_atomic_block and options.job_id is None
    with transaction.atomic(using=connection.alias) if is_own else nullcontext():
        jobs = insert(connection, options, new, texts)
        if jobs[0].created:
            load_times(connection.alias, jobs)
            if not jobs[0].holds("created_at"):
                # The job with a key has already run and was deleted.
                jobs[0].created_at = None
    return jobs


def check_gates_on_commit(alias: str, options: EnqueueOptions, texts: Sequence[str]) -> None:
    """Raise now the QueueError that `on_commit` would raise later because of gates."""
    if gates := resolve(options.gates, options.new, texts):
        if gates.batch is not None:
            raise QueueError(
                "enqueue_on_commit() cannot add to a batch, which may have finished by then. "
                "Create the whole batch in a function passed to transaction.on_commit()."
            )
        Issuer(alias, gates, options.new, texts)


def _insert_gated(
    insert: Insert,
    gates: Gates,
    connection: BaseDatabaseWrapper,
    options: EnqueueOptions,
    new: sql.NewJobs,
    texts: list[str],
) -> list[Job]:
    alias = connection.alias
    issuer = Issuer(alias, gates, new, texts)

    def write_both() -> list[Job]:
        with nullcontext() if connection.in_atomic_block else transaction.atomic(using=alias):
            issuer.join()
            jobs = insert(connection, options, issuer.rows(), texts)
            issuer.issue(jobs)
            return jobs

    return retry_on_conflict(alias, write_both)


def _insert_keyed(
    connection: BaseDatabaseWrapper, options: EnqueueOptions, new: sql.NewJobs, texts: list[str]
) -> list[Job]:
    alias = connection.alias
    for _ in range(MAX_TRIES):
        if created := _try_key(connection, new, texts[0]):
            _announce(connection, options, new)
            return [created]
        if found := _existing(alias, options):
            return [found]
        # The job with this key was deleted in between; or it is newer than our snapshot, which will
        # never show it.
    if connection.in_atomic_block:
        return [_unseen(alias, options)]
    raise QueueError(
        f"The key {options.job_id!r} in queue {options.queue} is being reused concurrently. "
        "Try again."
    )


def signal_enqueued(alias: str, jobs: Sequence[Job]) -> None:
    """Send `job_enqueued` for new jobs once they are committed, if anybody receives it."""
    if not jobs or not compat.receiver_ids(job_enqueued):
        return
    connection = connections[alias]
    # With autocommit disabled manually, the commit cannot be detected.
    if connection.in_atomic_block or connection.get_autocommit():
        transaction.on_commit(partial(_send_enqueued, jobs), using=alias, robust=True)


def _send_enqueued(jobs: Sequence[Job]) -> None:
    for job in jobs:
        job_enqueued.send_robust(Job, job=job)


def load_times(alias: str, jobs: Sequence[Job]) -> None:
    """Load when these jobs were written and are due, all with one query."""
    missing = [job.id for job in jobs if not job.holds("created_at")]
    if not missing:
        return
    rows = sql.dialect(connections[alias]).with_ids(Job.objects.using(alias), missing)
    times = {pk: found for pk, *found in rows.values_list("pk", "created_at", "available_at")}
    for job in jobs:
        if job.id in times:
            job.created_at, job.available_at = times[job.id]


def _try_key(connection: BaseDatabaseWrapper, new: sql.NewJobs, text: str) -> Job | None:
    """Insert; return None if the key is taken, even by a job that our snapshot does not show."""
    dialect = sql.dialect(connection)
    try:
        return retry_on_conflict(
            connection.alias, lambda: dialect.insert_keyed(connection, new, text)
        )
    except DatabaseError as error:
        # The other job is newer than our snapshot.
        if dialect.is_newer_row(error):
            return None
        raise


def _existing(alias: str, options: EnqueueOptions) -> Job | None:
    """Return the job that has the key, with `created` False, or None if there is none to see."""
    found = Job.objects.using(alias).with_key(options.queue, options.job_id).first()
    if found is None:
        return None
    found.created = False
    if found.state in {State.DEAD, State.CANCELLED}:
        logger.warning(
            "Job %s in queue %s is %s, so enqueueing its key %r again has no effect. Requeue or "
            "discard it.",
            found.id,
            found.queue,
            found.state,
            found.job_id,
            extra={"job_id": found.id, "queue": found.queue},
        )
    return found


def _unseen(alias: str, options: EnqueueOptions) -> Job:
    """Return a job without an id, for one that is newer than our snapshot."""
    known = {"id": None, "queue": options.queue, "job_id": options.job_id, "created": False}
    return instance(alias, known)
