"""@task: Django's decorator and @policy in one, with the same import on every version of Django.

This module imports no model, so a task can be defined before the apps are loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from types import FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, TypeVar, Unpack, overload

from django.core.exceptions import ImproperlyConfigured

from .. import policies
from ..policies import PolicyOptions
from ..values.arguments import can_call
from . import INSTALL_BACKPORT, SUPPORTED, declared

if TYPE_CHECKING or SUPPORTED:
    from .framework import Task, task_backends
    from .job_task import JobTask, TaskContext
else:

    class TaskContext:
        """Lets the name be imported on Django 5.2 without the backport, where @task raises."""


__all__ = ["TaskContext", "task"]

P = ParamSpec("P")
R = TypeVar("R")

# Django's options, with their defaults.
DJANGO_OPTIONS: dict[str, Any] = {
    "priority": 0,
    "queue_name": "default",
    "backend": "default",
    "takes_context": False,
}
# The options that are filled in from the arguments of each job.
TEMPLATES = ("job_id", "subject")


class TaskOptions(PolicyOptions, total=False):
    """The options of @task, except `takes_context`."""

    priority: int
    queue_name: str
    backend: str
    job_id: str
    subject: str


@overload
def task(
    function: Callable[Concatenate[TaskContext, P], R],
    *,
    takes_context: Literal[True],
    **options: Unpack[TaskOptions],
) -> JobTask[P, R]: ...


@overload
def task(
    function: Callable[P, R],
    *,
    takes_context: Literal[False] = False,
    **options: Unpack[TaskOptions],
) -> JobTask[P, R]: ...


@overload
def task(
    *, takes_context: Literal[True], **options: Unpack[TaskOptions]
) -> Callable[[Callable[Concatenate[TaskContext, P], R]], JobTask[P, R]]: ...


@overload
def task(
    *, takes_context: Literal[False] = False, **options: Unpack[TaskOptions]
) -> Callable[[Callable[P, R]], JobTask[P, R]]: ...


def task(function: Callable[..., Any] | None = None, **options: Any) -> Any:
    """Turn a module-level function into a Django task.

    Takes Django's `priority`, `queue_name`, `backend` and `takes_context`, every option of
    `policy`, and a `job_id` and a `subject` with placeholders.

    Raises TypeError for an unknown option, or one that a `@policy` below sets to another value.
    Raises QueueError for an invalid policy, and InvalidTask if the backend refuses the task.
    """
    if not SUPPORTED:
        raise ImproperlyConfigured(INSTALL_BACKPORT)
    policies.refuse_unknown("@task", options, (*DJANGO_OPTIONS, *TEMPLATES, *policies.OPTIONS))
    templates = {name: options.pop(name) for name in TEMPLATES if name in options}
    fields = {name: options.pop(name, default) for name, default in DJANGO_OPTIONS.items()}

    def define(function: Callable[..., Any]) -> Any:
        if not can_call(function):
            raise TypeError(
                f"@task takes a function, not {function!r:.80}. Pass options by name, as in "
                '@task(queue_name="emails"), and use @task only once for each function.'
            )
        if options:
            policies.extend(function, options)
        if isinstance(function, FunctionType):
            declared.add(function)
        kind = task_backends[fields["backend"]].task_class
        # A backend with a class of its own may depend on it. All others can run ours.
        kind = JobTask if kind is Task else kind
        own = templates if issubclass(kind, JobTask) else {}
        return kind(func=function, run_after=None, **fields, **own)

    return define if function is None else define(function)
