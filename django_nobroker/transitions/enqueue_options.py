"""The options of an enqueue, and the columns that follow from them. Nothing here sends a query."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import NoneType
from typing import TYPE_CHECKING, Any, cast

from django.db import models

from .. import conf, sql
from ..compat import cached_property
from ..db.clock import Ahead
from ..exceptions import QueueError, SerializationError
from ..gates import Gates, override
from ..middleware import chain, owners
from ..models import Job, tenants
from ..policies import checked_attempts, checked_limit, policy_of
from ..tasks import forwarding
from ..values import metadata
from ..values.arguments import (
    LATEST,
    Expires,
    checked_expires,
    checked_time,
    seconds_of,
    whole_number,
)
from ..values.keys import checked_key, subject_of
from ..values.templates import Template
from .notifications import lane_name
from .placeholders import Placeholders

if TYPE_CHECKING:
    from ..tasks.framework import Task

# A day of margin for the difference between our clock and the database's.
_LAST_DEADLINE = LATEST - timedelta(days=1)


@dataclass(frozen=True, kw_only=True)
class EnqueueOptions:
    """The options of an enqueue, which are checked at the first use."""

    queue: str
    max_attempts: int
    priority: int = 0
    delay: float | timedelta = 0.0
    run_after: datetime | None = None
    # The `wait` of @many. It applies unless something else decides when the job is due.
    wait: float = 0.0
    expires: Expires | None = None
    job_id: str | None = None
    # Whether the package has chosen `job_id`, as for the slot of a schedule.
    has_own_key: bool = False
    # Whether a schedule or a dead job enqueues it, so that a refusal would reach nobody.
    is_unattended: bool = False
    subject: str | models.Model | None = None
    # The job that has `job_id`, if the caller has just read it with `job_ids.holders`.
    key_holder: Job | None = None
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
        expires = checked_expires(self.expires)
        if isinstance(expires, datetime):
            columns["expires_at"] = expires
            if self.expires_first:
                # Make it due when it expires, so that a claim cancels it then.
                delay, run_after = 0, expires
        elif expires is not None:
            columns["expires_at"] = _deadline(expires, delay, run_after)
        return sql.NewJobs(columns, delay, run_after)

    @cached_property
    def expires_first(self) -> bool:
        """Whether the job expires at a datetime before it is due, and so can never run."""
        expires = checked_expires(self.expires)
        if not isinstance(expires, datetime):
            return False
        if (run_after := checked_time(self.run_after, "run_after")) is not None:
            return expires < run_after
        delay = seconds_of(self.delay, "delay")
        return delay > 0 and expires.timestamp() < time.time() + delay


def _deadline(seconds: float, delay: float, run_after: datetime | None) -> Any:
    """Return the time that is some seconds after a new job is due."""
    if run_after is not None and run_after.timestamp() > time.time():
        late = timedelta(seconds=seconds)
        return min(run_after, _LAST_DEADLINE - late) + late
    return Ahead(min(max(delay, 0) + seconds, _LAST_DEADLINE.timestamp() - time.time()))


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
    system: dict[str, Any] = {metadata.ON_DEAD: policy.hook} if policy.on_dead else {}
    if timeout := checked_limit(getattr(task, "timeout", None), "timeout"):
        system[metadata.TIMEOUT] = timeout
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


def waiting_for_companions(options: EnqueueOptions, gates: Gates | None) -> EnqueueOptions:
    """Make jobs due at the next multiple of `wait`. Jobs that are due together share a call."""
    # An order and a debounce leave no room for a delay, and an expiry could come before its end.
    is_timed = gates and (gates.ordered or (gates.unique and gates.unique.debounce))
    if is_timed or options.run_after or isinstance(checked_expires(options.expires), datetime):
        return options
    due = datetime.fromtimestamp(math.ceil(time.time() / options.wait) * options.wait, UTC)
    # Options cache their INSERT, so the jobs of one period share them.
    if (last := vars(options).get("waiting")) is None or last.run_after != due:
        system = {**(options.system_metadata or {}), metadata.WAITS: due.timestamp()}
        last = vars(options)["waiting"] = replace(options, run_after=due, system_metadata=system)
    return cast(EnqueueOptions, last)


def timed_despite_gates(options: EnqueueOptions, gates: Gates) -> EnqueueOptions:
    """Let an expiry count from the due time, which a debounce sets and any gate overwrites."""
    new = options.new
    debounce = seconds_of((gates.unique and gates.unique.debounce) or 0, "debounce")
    expires = checked_expires(options.expires)
    if debounce and isinstance(expires, float):
        return replace(options, expires=expires + debounce)
    delay = debounce or (new.run_after.timestamp() - time.time() if new.run_after else new.delay)
    if delay > 0 and expires is None and not options.task:
        # Only the worker knows the expiry of a payload job's handler.
        system = {**(options.system_metadata or {}), metadata.DELAY: delay}
        return replace(options, system_metadata=system)
    return options


def filled(options: EnqueueOptions, name: str, texts: Sequence[str]) -> list[str | None]:
    """Return the "job_id" or the "subject" of the job with each payload, or raise QueueError."""
    if not isinstance(template := getattr(options, name), Template):
        return [options.new.columns[name]] * len(texts)
    fill = getattr(Placeholders(options.new.columns), name)
    return [fill(template, text) for text in texts]


def metadata_of(options: EnqueueOptions) -> Mapping[str, Any]:
    """Return the middleware's metadata. Raise QueueError if a key needs a role and has none."""
    values = chain.collect_metadata() if options.metadata is None else options.metadata
    if values and not (options.has_own_key or options.is_unattended):
        is_unique = options.gates is not None and options.gates.unique
        if is_unique or options.job_id is not None:
            owners.require_roles(values)
    return values


def with_metadata(new: sql.NewJobs, options: EnqueueOptions) -> sql.NewJobs:
    """Return the rows with the middleware's metadata and our own, or raise SerializationError."""
    values = metadata_of(options)
    system = with_schema(options)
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


def with_schema(options: EnqueueOptions) -> Mapping[str, Any] | None:
    """Return the system metadata, with the schema of the tenant whose row a subject may name."""
    has_subject = options.subject is not None or getattr(options.gates, "batch", None) is not None
    if not has_subject or (schema := tenants.current_schema()) is None:
        return options.system_metadata
    return {metadata.SCHEMA: schema, **(options.system_metadata or {})}


def _with_gates(system: Mapping[str, Any] | None, gates: Gates | None) -> Mapping[str, Any] | None:
    if gates is None or not (stored := gates.as_json()):
        return system
    return {**(system or {}), metadata.GATES: stored}
