"""System checks of the parts of a @policy that cannot be checked while its module is imported."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib import import_module
from types import FunctionType
from typing import Any

from django.apps import apps
from django.core.checks import CheckMessage, Error, Warning

from .. import conf, policies
from ..exceptions import QueueError
from . import SUPPORTED, typed, why_unfindable
from .calls import check_arguments

if SUPPORTED:
    from .framework import Task, task_backends


def check_policies(**kwargs: Any) -> list[CheckMessage]:
    """Check `typed` and `on_dead` of tasks and handlers."""
    if conf.problems():
        return []
    found = [*_discover()]
    for function, task in dict(_functions()).items():
        policy = policies.policy_of(function)
        name = f"{function.__module__}.{function.__qualname__}"
        if policy.typed:
            found += _check_typed(name, task)
        if isinstance(policy.on_dead, str):
            found += _check_queue(name, policy.on_dead)
        elif policy.on_dead is not None:
            found += _check_hook(name, policy.on_dead)
    return found


def _discover() -> Iterator[CheckMessage]:
    """Import the handlers and, if the project has tasks of ours, each app's `tasks` module."""
    settings = conf.current()
    for options in (settings.defaults, *settings.queues.values()):
        options.handler_policy()
    if SUPPORTED and any(hasattr(backend, "enqueue_on_commit") for backend in task_backends.all()):
        for app in apps.get_app_configs():
            try:
                import_module(f"{app.name}.tasks")
            except QueueError as error:
                yield Error(f"{app.name}.tasks cannot be imported: {error}", id="nobroker.E052")
            except Exception:
                # It may not exist, or need a package that only workers have.
                continue


def _functions() -> Iterator[tuple[Any, Task[..., Any] | None]]:
    """Yield the functions in the modules that use @policy, each with its task if it has one."""
    for name in sorted(policies.modules & sys.modules.keys()):
        for value in list(vars(sys.modules[name]).values()):
            # isinstance() would evaluate lazy objects.
            if type(value) is FunctionType:
                yield value, None
            elif SUPPORTED and issubclass(type(value), Task):
                yield value.func, value


def _check_typed(name: str, task: Task[..., Any] | None) -> Iterator[CheckMessage]:
    if task is None:
        hint = "Add @task, or remove typed: a handler receives its payload as plain JSON."
        yield Error(f"{name} has typed=True, but is not a task.", hint=hint, id="nobroker.E050")
        return
    try:
        typed.parameters(task.func, task.takes_context)
    except QueueError as error:
        hint = "Annotations are read at run time: import their types outside `if TYPE_CHECKING`."
        yield Error(str(error), hint=hint, id="nobroker.E050")


def _check_hook(name: str, hook: Task[..., Any]) -> Iterator[CheckMessage]:
    try:
        check_arguments(hook, *typed.dump(hook, [1], {}))
        problem = why_unfindable(hook)
    except (QueueError, TypeError) as error:
        problem = str(error)
    if problem:
        yield Error(
            f"The on_dead task of {name} cannot be enqueued: {problem}",
            hint="It is called with one argument, the integer id of the dead job.",
            id="nobroker.E051",
        )


def _check_queue(name: str, queue: str) -> Iterator[CheckMessage]:
    settings = conf.current()
    if queue not in settings.queues and settings.lacks_handler(queue):
        yield Warning(
            f"The on_dead option of {name} refers to the queue {queue!r}, which is not in "
            "NOBROKER['QUEUES'].",
            hint="Add the queue. For a task, pass the task itself instead of its dotted path.",
            id="nobroker.W050",
        )
