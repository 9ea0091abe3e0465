"""Hands tasks to another backend of TASKS, and asks it for their results.

The job is done once the other backend has the task. Its result then says which backend that is, and
by which id the task is known there. Needs django.tasks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Error, Info, Warning

from .. import payloads
from ..exceptions import SerializationError
from ..policies import Policy, policy_of
from .calls import Call

if TYPE_CHECKING:
    from ..models import Job
    from .framework import Task, TaskResult

OPTION = "FORWARD_TO"
# The keys of a result that is none yet, and what is before its JSON. What a task returns is stored
# without such a blank, and cannot pass for it.
ALIAS, ID = "nobroker.forwarded_to", "id"
MARK = " "
# What the other backend knows better. The rest is as it was enqueued.
FOLLOWED = (
    "started_at",
    "finished_at",
    "last_attempted_at",
    "errors",
    "worker_ids",
    "_return_value",
)

# The tasks of this process that are to be handed over, by their paths.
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


def _option(entry: Mapping[str, Any]) -> Any:
    """Return FORWARD_TO of an entry of TASKS, or None."""
    return (entry.get("OPTIONS") or {}).get(OPTION)


def attempts(task: Task[..., Any], to: str | None) -> int | None:
    """Return the most attempts by the task's policy, or None where those of the queue count.

    If it is handed to another backend, they are for the run there, and not for handing it over. But
    a task that must never be repeated is not handed over twice either.
    """
    own = policy_of(task.func).max_attempts
    return own if own == 1 or not to else None


def as_taken_by(alias: str, task: Task[..., Any]) -> Task[..., Any]:
    """Return a task as another backend takes it: without what that does not support.

    Raises whatever the other backend raises for a task that it does not take at all.
    """
    from .framework import DEFAULT_TASK_QUEUE_NAME, task_backends

    backend: Any = task_backends[alias]
    # It has waited for its time in our table.
    changes: dict[str, Any] = {"backend": alias, "run_after": None}
    if not backend.supports_priority:
        changes["priority"] = 0
    if backend.queues and task.queue_name not in backend.queues:
        changes["queue_name"] = DEFAULT_TASK_QUEUE_NAME
    if _is_ours(backend) and backend.database == getattr(task.get_backend(), "database", None):
        # There the key is taken by the job that is handed over.
        changes["job_id"] = None
    return replace(task, **changes)


def check_task(task: Task[..., Any], alias: str) -> None:
    """Raise InvalidTask for a task that the backend does not take that it is to be handed to.

    This costs no request. Some backends also learn here which tasks there are.
    """
    from .framework import InvalidTask, task_backends

    _forwarded[task.module_path] = task
    try:
        # One of our own takes any task. It may hand tasks back, by a mistake in the settings.
        if not _is_ours(task_backends[alias]):
            as_taken_by(alias, task)
    except Exception as error:
        # Backends made for the package django-tasks raise a class of their own.
        text = f"{task.module_path} cannot be forwarded to {alias!r}: {error}"
        raise InvalidTask(text) from error


def hand_over(alias: str, task: Task[..., Any], call: Call) -> str:
    """Enqueue a task with another backend; return what is kept as the result of its job."""
    result = as_taken_by(alias, task).enqueue(*call.args, **call.kwargs)
    return MARK + payloads.encode({ALIAS: alias, ID: str(result.id)})


def place_of(text: str | None) -> tuple[str, str] | None:
    """Return the backend that has a task, and the task's id there, by the result of its job.

    None for the result of a task that ran here.
    """
    if text is None or not text.startswith(MARK):
        return None
    try:
        result = payloads.decode(text)
    except SerializationError:
        return None
    if isinstance(result, dict) and result.keys() == {ALIAS, ID}:
        return result[ALIAS], result[ID]
    return None


def follow(job: Job, result: TaskResult[..., Any]) -> TaskResult[..., Any]:
    """Complete the result of a job with what the backend knows that its task was handed to.

    Raises TaskResultDoesNotExist if that backend has no result any more, and whatever else it
    raises if it cannot be asked.
    """
    from .framework import TaskResultDoesNotExist, TaskResultStatus, task_backends

    place = place_of(job.result)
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
    object.__setattr__(result, "status", TaskResultStatus(str(known.status)))
    for name in FOLLOWED:
        object.__setattr__(result, name, getattr(known, name))
    return result


def check(backend: Any) -> list[CheckMessage]:
    """Return what is wrong with where a backend of ours hands tasks to, and what is lost there."""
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
        if not _is_ours(other):
            found += _check_policies(alias, paths)
    return found


def _fault(alias: str) -> str | None:
    """Return what is wrong with FORWARD_TO of a backend, or None."""
    from .framework import task_backends

    entries = task_backends.settings
    way = [alias]
    while (wanted := _option(entries[way[-1]])) is not None:
        if not isinstance(wanted, str) or wanted not in entries:
            return f"is {wanted!r:.80}, which is not in TASKS."
        if wanted in way:
            return f"leads tasks in a circle: {', '.join([*way, wanted])}."
        way.append(wanted)
    return None


def _check_support(backend: Any, other: Any) -> list[CheckMessage]:
    found: list[CheckMessage] = []
    lacks = [
        text
        for is_there, text in (
            (other.supports_priority, "priorities, which count until it has the task"),
            (other.supports_get_result, "results, which stay READY"),
            (other.supports_async_task, "async tasks, which cannot be defined"),
        )
        if not is_there
    ]
    if lacks:
        text = f"TASKS[{other.alias!r}] takes tasks of {backend.alias!r}, and does not support "
        found.append(Info(f"{text}{'; '.join(lacks)}.", id="nobroker.I020"))
    if other.queues and (missing := backend.queues - other.queues):
        found.append(
            Warning(
                f"TASKS[{other.alias!r}] takes tasks of {backend.alias!r}, and has no queue "
                f"{', '.join(sorted(map(str, missing)))}: such tasks go to its queue default.",
                hint=f"Add them to TASKS[{other.alias!r}]['QUEUES'].",
                id="nobroker.W020",
            )
        )
    return found


def _check_policies(alias: str, paths: list[str]) -> list[CheckMessage]:
    """Return a warning if policies are for a run that another backend does by its own rules."""
    idle = []
    for path in paths:
        policy = policy_of(_forwarded[path].func)
        names = [
            field.name
            for field in fields(Policy)
            if field.name != "forward_to" and getattr(policy, field.name) != field.default
        ]
        if names:
            idle.append(f"{path} ({', '.join(names)})")
    if not idle:
        return []
    return [
        Warning(
            f"{alias!r} runs these tasks, and knows nothing of their @policy: {', '.join(idle)}.",
            hint=f"Set retries and time limits where {alias!r} has them, and take them out here.",
            id="nobroker.W021",
        )
    ]


def _is_ours(backend: Any) -> bool:
    from .job_task import JobTask

    return getattr(backend, "task_class", None) is JobTask
