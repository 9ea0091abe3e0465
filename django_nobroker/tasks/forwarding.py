"""Forwards tasks to another backend in TASKS, and reads their results from it.

The job is done once the other backend has the task. Its metadata then records that backend and the
task's ID there. Requires the tasks framework.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Error, Info, Warning
from django.utils.module_loading import import_string

from .. import compat, conf
from ..exceptions import SerializationError
from ..gates import POLICY_OPTIONS, Gates
from ..policies import Policy, policy_of
from ..values import metadata, payloads
from . import SUPPORTED, if_imported
from .backends import database_of, is_ours
from .calls import Call

if TYPE_CHECKING:
    from ..models import Job
    from .framework import Task, TaskResult

logger = logging.getLogger("django_nobroker")

OPTION = "FORWARD_TO"
# The time limit for forwarding, in seconds, unless the queue has a TIMEOUT.
TIMEOUT = 30.0
# The fields of a result that come from the other backend.
FOLLOWED = ("started_at", "finished_at", "last_attempted_at", "errors", "worker_ids")

# The forwarded tasks that this process has defined, by path.
_forwarded: dict[str, Task[..., Any]] = {}


def target(task: Task[..., Any], alias: str, option: str | None) -> str | None:
    """Return the backend that a task of this alias is handed to; None if workers run it here.

    `option` is FORWARD_TO of the alias.
    """
    wanted = policy_of(task.func).forward_to or option
    return None if wanted == alias else wanted


def targets(task: Task[..., Any]) -> dict[str, str]:
    """Return the backends that the jobs of a task are handed to, by the alias in their rows."""
    from .framework import task_backends

    found = {
        alias: wanted
        for alias, entry in task_backends.settings.items()
        if (wanted := target(task, alias, _option(entry)))
    }
    if task.backend in found:
        # Rows of other programs need not name a backend.
        found[""] = found[task.backend]
    return found


def obstacle(path: str, backend: str) -> str | None:
    """Return why a job's row cannot stand for the run of its task; None unless it is forwarded.

    A task that this process has not imported may be exempt, so it only gets a warning.
    """
    if not (path and SUPPORTED):
        return None
    from .framework import task_backends

    if (task := if_imported(path)) is None:
        if to := _option(task_backends.settings.get(backend, {})):
            _warn_once(
                path,
                f"{path} may be forwarded to {to!r}. If so, it gets no messages, and jobs that "
                "wait for it start at the hand-over. Import its module to have this checked.",
            )
        return None
    to = targets(task).get(backend)
    return to and (
        f"{path} is forwarded to {to!r}, and its job ends at the hand-over. To run it without "
        f"forwarding, give it forward_to={backend or 'default'!r}"
    )


def _option(entry: Mapping[str, Any]) -> Any:
    """Return FORWARD_TO of an entry of TASKS, or None."""
    return (entry.get("OPTIONS") or {}).get(OPTION)


def attempts(task: Task[..., Any], to: str | None) -> int | None:
    """Return the task's own max_attempts, or None if the queue's applies.

    A forwarded task's limit is for running it, not for forwarding it. The exception is 1: a task
    that must not be repeated is not forwarded twice either.
    """
    own = policy_of(task.func).max_attempts
    return own if own == 1 or not to else None


def as_taken_by(alias: str, task: Task[..., Any]) -> Task[..., Any]:
    """Return a copy of a task for another backend, without the options that it lacks.

    Raises that backend's exception if it rejects the task.
    """
    from .framework import DEFAULT_TASK_QUEUE_NAME, task_backends

    backend: Any = task_backends[alias]
    # It has waited for its time in our table.
    changes: dict[str, Any] = {"backend": alias, "run_after": None}
    if not backend.supports_priority:
        changes["priority"] = 0
    if backend.queues and task.queue_name not in backend.queues:
        changes["queue_name"] = DEFAULT_TASK_QUEUE_NAME
    if is_ours(backend) and backend.database == database_of(task.get_backend()):
        # There the key is taken by the job that is handed over.
        changes["job_id"] = None
    return replace(task, **changes)


def check_task(task: Task[..., Any], alias: str) -> None:
    """Raise InvalidTask if the target backend rejects the task.

    This does not contact the broker. Some backends also register the task here.
    """
    from .framework import InvalidTask, task_backends

    _forwarded[task.module_path] = task
    try:
        # One of our own takes any task. It may hand tasks back, by a mistake in the settings.
        if not is_ours(task_backends[alias]):
            as_taken_by(alias, task)
    except Exception as error:
        # Backends made for the package django-tasks raise a class of their own.
        text = f"{task.module_path} cannot be forwarded to {alias!r}: {error}"
        raise InvalidTask(text) from error
    # The gates that `using()` sets are not passed on to any backend.
    if lost := _lost_gates(task, alias, getattr(task, "gates", None)):
        _warn_once(task.module_path, f"{lost} {_hint(task)}")


@lru_cache(maxsize=1000)
def _warn_once(path: str, text: str) -> None:
    logger.warning("%s", text, extra={"task": path})


def _lost_gates(
    task: Task[..., Any], alias: str, own: Gates | None, of_queue: Gates | None = None
) -> str | None:
    """Describe the gates that should last while a task runs, if there are any."""
    names = [
        name
        for name in POLICY_OPTIONS
        if getattr(of_queue if getattr(own, name, None) is None else own, name, None)
    ]
    if not names:
        return None
    return (
        f"{task.module_path} is forwarded to {alias!r}, which runs it without these options: "
        f"{', '.join(names)}. They only apply until the hand-over."
    )


def _hint(task: Task[..., Any]) -> str:
    return f"To run it without forwarding, add @policy(forward_to={task.backend!r})."


def hand_over(alias: str, task: Task[..., Any], call: Call) -> str:
    """Enqueue a task with another backend; return its ID there."""
    task = as_taken_by(alias, task)
    if task.priority and _inverts_priorities(task.get_backend()):
        task = replace(task, priority=0)
    return str(task.enqueue(*call.args, **call.kwargs).id)


def _inverts_priorities(backend: Any) -> bool:
    """Return whether this is django-tasks-celery on Redis, where higher priorities run last."""
    if not type(backend).__module__.startswith("django_tasks_celery."):
        return False
    app = import_string(backend.options.get("CELERY_APP") or "celery.current_app")
    return bool(app.connection_for_write().transport.driver_type == "redis")


def metadata_with_place(job: Job, alias: str, result_id: str) -> str | None:
    """Return the metadata column for a job whose task was forwarded."""
    place = {metadata.FORWARDED: {"backend": alias, "id": result_id}}
    return metadata.encode(job.metadata, job.system_metadata | place)


def place_of(job: Job) -> tuple[str, str] | None:
    """Return the backend that a job's task was forwarded to and its ID there, or None."""
    match job.system_metadata.get(metadata.FORWARDED):
        case {"backend": str(alias), "id": str(result_id)}:
            return alias, result_id
    # Release 0.2 stored it in the result column. No return value starts with a space.
    if job.result and job.result.startswith(" "):
        with suppress(SerializationError):
            match payloads.decode(job.result):
                case {"nobroker.forwarded_to": str(alias), "id": str(result_id)}:
                    return alias, result_id
    return None


def follow(job: Job, result: TaskResult[..., Any]) -> TaskResult[..., Any]:
    """Update a job's result from the backend that its task was forwarded to, if any.

    Raises TaskResultDoesNotExist if the result has expired there, and that backend's own exception
    if it cannot be reached.
    """
    from .framework import TaskResultDoesNotExist, TaskResultStatus, task_backends

    place = place_of(job)
    if place is None or place[0] not in task_backends.settings:
        return result
    backend = task_backends[place[0]]
    if not backend.supports_get_result:
        return result
    try:
        known = backend.get_result(place[1])
    except Exception as error:
        # Backends made for the package django-tasks raise a class of their own.
        if type(error).__name__ != TaskResultDoesNotExist.__name__:
            raise
        raise TaskResultDoesNotExist(result.id) from error
    values = {name: getattr(known, name) for name in FOLLOWED}
    status = TaskResultStatus(str(known.status))
    if status == TaskResultStatus.SUCCESSFUL:
        values["return_value"] = known.return_value
    compat.update_result(result, status=status, **values)
    return result


def check(backend: Any) -> list[CheckMessage]:
    """Check a backend's forwarding targets, and report the features that they lack."""
    from .framework import task_backends

    if fault := _fault(backend.alias):
        where = f"TASKS[{backend.alias!r}]['OPTIONS'][{OPTION!r}]"
        return [Error(f"{where} {fault}", id="nobroker.E026")]
    policies: dict[str, list[str]] = {backend.forward_to: []} if backend.forward_to else {}
    for path, task in sorted(_forwarded.items()):
        alias = target(task, backend.alias, backend.forward_to)
        if task.backend == backend.alias and alias in task_backends.settings:
            policies.setdefault(alias, []).append(path)
    found: list[CheckMessage] = []
    for alias, paths in policies.items():
        other = task_backends[alias]
        found += _check_support(backend, other)
        # Bad settings have a check of their own.
        for path in () if conf.problems() else paths:
            found += check_guarantees(_forwarded[path], alias)
        if not is_ours(other):
            found += _check_policies(alias, paths)
    return found


def check_guarantees(task: Task[..., Any], alias: str) -> Iterator[CheckMessage]:
    """Yield a warning for each feature that the task's code relies on and forwarding breaks."""
    from .framework import task_backends

    other: Any = task_backends[alias]
    own_database = database_of(task.get_backend())
    hint = _hint(task)
    if is_ours(other):
        if policy_of(task.func).atomic and other.database != own_database:
            yield Warning(
                f"{task.module_path} has atomic=True, but is forwarded to the database "
                f"{other.database!r}. Its writes to {own_database!r} are outside that "
                "transaction, so a retry repeats them.",
                hint=hint,
                id="nobroker.W041",
            )
        return
    of_queue, own = conf.current().options(task.queue_name).gates, policy_of(task.func).gates
    if text := _lost_gates(task, alias, own, of_queue):
        yield Warning(text, hint=hint, id="nobroker.W043")
    if task.takes_context:
        code = getattr(inspect.unwrap(task.func), "__code__", None)
        if code is not None and "job" in code.co_names:
            yield Warning(
                f"{task.module_path} uses context.job, which the backend {alias!r} does not "
                "provide.",
                hint=hint,
                id="nobroker.W042",
            )


def _fault(alias: str) -> str | None:
    """Return what is wrong with FORWARD_TO of a backend, or None."""
    from .framework import task_backends

    entries = task_backends.settings
    way = [alias]
    while (wanted := _option(entries[way[-1]])) is not None:
        if not isinstance(wanted, str) or wanted not in entries:
            return f"is {wanted!r:.80}, which is not in TASKS."
        if wanted in way:
            return f"forwards tasks in a loop: {', '.join([*way, wanted])}."
        way.append(wanted)
    return None


def _check_support(backend: Any, other: Any) -> list[CheckMessage]:
    found: list[CheckMessage] = []
    has_priorities = other.supports_priority and not _inverts_priorities(other)
    lacks = [
        text
        for is_there, text in (
            (has_priorities, "priorities (they only affect the forwarding order)"),
            (other.supports_get_result, "results (they stay READY)"),
            (other.supports_async_task, "async tasks"),
        )
        if not is_there
    ]
    if lacks:
        text = (
            f"TASKS[{other.alias!r}] receives tasks from {backend.alias!r}, but does not support "
        )
        found.append(Info(f"{text}{'; '.join(lacks)}.", id="nobroker.I020"))
    if other.queues and (missing := backend.queues - other.queues):
        found.append(
            Warning(
                f"TASKS[{other.alias!r}] receives tasks from {backend.alias!r}, but has no queue "
                f"{', '.join(sorted(map(str, missing)))}. Those tasks go to its default queue.",
                hint=f"Add them to TASKS[{other.alias!r}]['QUEUES'].",
                id="nobroker.W020",
            )
        )
    return found


def _check_policies(alias: str, paths: list[str]) -> list[CheckMessage]:
    """Return a warning if forwarded tasks have policies that the other backend ignores."""
    ignored = []
    for path in paths:
        policy = policy_of(_forwarded[path].func)
        names = [
            field.name
            for field in fields(Policy)
            if field.name not in {"forward_to", "gates", "given"}
            and getattr(policy, field.name) != field.default
        ]
        if names:
            ignored.append(f"{path} ({', '.join(names)})")
    if not ignored:
        return []
    return [
        Warning(
            f"{alias!r} ignores the @policy of these forwarded tasks: {', '.join(ignored)}.",
            hint=f"Configure these in {alias!r}, or exempt the tasks with @policy(forward_to=...).",
            id="nobroker.W021",
        )
    ]
