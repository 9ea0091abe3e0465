"""Turns jobs into Django's TaskResult, with the errors and the workers of all attempts.

Needs django.tasks. Tasks are created without validation: a result must be readable after its queue
was removed from the settings, or its task from the code.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from datetime import datetime
from types import FunctionType
from typing import Any

from django.conf import settings
from django.utils import timezone

from .. import payloads, tasks
from ..exceptions import NotATask, SerializationError, UnknownTask
from ..models import Attempt, Job, State
from . import calls, forwarding
from .calls import Call
from .framework import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
from .job_task import JobTask

STATUS = {
    State.READY.value: TaskResultStatus.READY,
    State.LEASED.value: TaskResultStatus.RUNNING,
    State.DONE.value: TaskResultStatus.SUCCESSFUL,
    State.DEAD.value: TaskResultStatus.FAILED,
    State.CANCELLED.value: TaskResultStatus.FAILED,
}


class _Draft(TaskResult):  # type: ignore[type-arg]
    """A TaskResult whose fields can be set; `_frozen` makes it an ordinary one.

    Django's constructor converts the arguments, which are plain JSON values already, and takes as
    long as leasing the job.
    """

    __slots__ = ()
    __setattr__ = object.__setattr__
    __delattr__ = object.__delattr__

    def __init__(self: Any, task: Task[..., Any], id: str, call: Call, backend: str) -> None:
        self.task, self.id, self.backend = task, id, backend
        self.args, self.kwargs = call.args, call.kwargs
        self.status = TaskResultStatus.READY
        self.enqueued_at = self.started_at = self.finished_at = self.last_attempted_at = None
        self.errors, self.worker_ids, self._return_value = [], [], None


def _frozen(draft: Any) -> TaskResult[..., Any]:
    draft.__class__ = TaskResult
    result: TaskResult[..., Any] = draft
    return result


@dataclass(frozen=True, slots=True, kw_only=True)
class JobContext(TaskContext):  # type: ignore[misc, type-arg]  # stubs do not know it is frozen
    """The context for a task with takes_context: Django's, and the job."""

    job: Job


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptError(TaskError):  # type: ignore[misc]  # stubs do not know it is frozen
    """Django's TaskError, which also finds nested classes such as Order.DoesNotExist."""

    @property
    def exception_class(self) -> type[BaseException]:
        """The class of the exception; raises ImportError or ValueError as Django's own does."""
        try:
            found = pkgutil.resolve_name(self.exception_class_path)
        except (AttributeError, ImportError, ValueError) as error:
            raise ImportError(f"{self.exception_class_path!r} cannot be imported.") from error
        if not (isinstance(found, type) and issubclass(found, BaseException)):
            raise ValueError(f"{self.exception_class_path!r} does not reference a valid exception.")
        return found


def enqueued(job: Job, task: Task[..., Any], call: Call, backend: str) -> TaskResult[..., Any]:
    """Return the result of a job that has just been enqueued, or that has had its key before."""
    if not job.created:
        # If the caller's transaction is too old to see that job, only its key is known.
        return read(job) if job.holds("created_at") else _frozen(_Draft(task, "", call, backend))
    draft: Any = _Draft(task, str(job.id), call, backend)
    draft.enqueued_at = _local(job.created_at)
    return _frozen(draft)


def running(job: Job, task: Task[..., Any], call: Call) -> TaskResult[..., Any]:
    """Return the result of a leased job, for its context and its signals.

    It takes a query only if an attempt has failed before, even before a requeue.
    """
    has_history = job.attempts > 1 or job.error_class
    history = _history([job]).get(job.id, []) if has_history else []
    return _result(job, as_enqueued(task, job, call), call, job.backend, history)


def read(job: Job, *, has_failed: bool = True) -> TaskResult[..., Any]:
    """Return the result of a job as it is in the database.

    Costs a query unless it is known that no attempt has failed.
    """
    return _read(job, _history([job]).get(job.id, []) if has_failed else [])


def read_many(jobs: Sequence[Job]) -> list[TaskResult[..., Any]]:
    """Return the current results of jobs, with one query for all."""
    history = _history(jobs)
    return [_read(job, history.get(job.id, [])) for job in jobs]


def finish(result: TaskResult[..., Any], finished_at: datetime, text: str | None) -> None:
    """Mark a running result as successful, with its return value as JSON text."""
    put = object.__setattr__
    put(result, "status", TaskResultStatus.SUCCESSFUL)
    put(result, "finished_at", _local(finished_at))
    put(result, "_return_value", calls.read_result(text))


def task_of(path: str) -> Task[..., Any]:
    """Return the task at a path, or a substitute with its name that raises when called."""
    try:
        return tasks.find(path)
    except (NotATask, UnknownTask):
        module, _, name = path.rpartition(".")
        function = FunctionType(_missing.__code__, {"path": path, "UnknownTask": UnknownTask})
        function.__module__, function.__qualname__, function.__name__ = module, name, name
        return _copy(JobTask, {"func": function})


def _missing(*args: Any, **kwargs: Any) -> None:
    raise UnknownTask(f"The task {path} is not in this release.")  # type: ignore[name-defined]  # noqa: F821


def _read(job: Job, history: Sequence[Attempt]) -> TaskResult[..., Any]:
    try:
        call = calls.read(job.payload_text, lambda: f"payload of {job}")
    except SerializationError:
        # The job's error says so; the rest of the result is still readable.
        call = Call()
    task = as_enqueued(task_of(job.task), job, call)
    result = _result(job, task, call, job.backend, history)
    if forwarding.place_of(job.result):
        # Another backend has the task. Whether it has run, only that backend knows.
        object.__setattr__(result, "status", TaskResultStatus.READY)
        object.__setattr__(result, "finished_at", None)
    elif job.state == State.DONE and job.result is not None:
        object.__setattr__(result, "_return_value", _return_value(job))
    return result


def _return_value(job: Job) -> Any:
    try:
        return payloads.decode(job.result or "null", lambda: f"result of {job}")
    except SerializationError:
        return job.result


def _result(
    job: Job, task: Task[..., Any], call: Call, backend: str, history: Sequence[Attempt]
) -> TaskResult[..., Any]:
    leased_by, leased_at, state = job.leased_by, job.leased_at, job.state
    current = [leased_by] if leased_by else []
    failed = max(job.attempts - len(current), 0)
    workers = [attempt.worker for attempt in history[len(history) - failed :]] if failed else []
    draft: Any = _Draft(task, str(job.id), call, backend)
    draft.status = STATUS.get(state, TaskResultStatus.READY)
    draft.enqueued_at = _local(job.created_at)
    draft.started_at = _local(job.started_at)
    # A leased job has none, and a worker does not load the column.
    draft.finished_at = None if state == State.LEASED else _local(job.finished_at)
    draft.last_attempted_at = _local(leased_at or (history[-1].started_at if history else None))
    draft.errors = [_error(attempt) for attempt in history]
    draft.worker_ids = [*workers, *current]
    return _frozen(draft)


def _error(attempt: Attempt) -> AttemptError:
    return AttemptError(
        exception_class_path=attempt.error_class,
        traceback=attempt.traceback or f"{attempt.message}\n",
    )


def _history(jobs: Iterable[Job]) -> dict[int, list[Attempt]]:
    """Return the failed attempts of each job, in order."""
    jobs = list(jobs)
    found: dict[int, list[Attempt]] = {}
    alias = jobs[0]._state.db if jobs else None
    attempts = Attempt.objects.using(alias).filter(job__in=[job.id for job in jobs])
    for attempt in attempts.order_by("id"):
        found.setdefault(attempt.job_id, []).append(attempt)
    return found


def as_enqueued(task: Task[..., Any], job: Job, call: Call) -> Task[..., Any]:
    """Return the task with the choices that it was enqueued with."""
    asked = {
        "priority": job.priority,
        "backend": job.backend or task.backend,
        "queue_name": job.queue,
        "run_after": call.run_after,
    }
    if isinstance(task, JobTask):
        asked |= {"job_id": job.job_id, "subject": job.subject}
    if all(getattr(task, name) == value for name, value in asked.items()):
        return task
    given = {field.name: getattr(task, field.name) for field in fields(task)}
    return _copy(type(task), {**given, **asked})


def _copy(kind: type[Task[..., Any]], given: dict[str, Any]) -> Task[..., Any]:
    """Return a Task with these values, and defaults for the rest, without validation."""
    task = object.__new__(kind)
    names = [field.name for field in fields(kind)]
    defaults = {
        "priority": 0,
        "backend": "default",
        "queue_name": "default",
        "run_after": None,
        "takes_context": False,
        "job_id": None,
        "subject": None,
    }
    for name, value in {**defaults, **given}.items():
        if name in names:
            object.__setattr__(task, name, value)
    return task


def _local(value: datetime | None) -> datetime | None:
    """Return a time as Django's own backends do: naive and local without USE_TZ."""
    if value is None or settings.USE_TZ:
        return value
    return timezone.make_naive(value, timezone.get_default_timezone())
