"""Tells this package's task backends from others, without importing the tasks framework."""

from __future__ import annotations

import copy
from typing import Any

from django.conf import global_settings, settings

ADD_TASKS = (
    'Add to your settings: TASKS = {"default": '
    '{"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}}'
)


def is_unconfigured() -> bool:
    """Return whether the project has no TASKS setting, so that its tasks run inline."""
    return getattr(settings, "TASKS", None) is getattr(global_settings, "TASKS", None)


def advice_on_queue(task: Any, refusal: Exception) -> str:
    """Return the sentences to add if a backend has refused a task because of its queue."""
    backend = task.get_backend()
    if not backend.queues or task.queue_name in backend.queues:
        return ""
    # Django's error has no field for its cause, so see whether the task passes with any queue.
    lenient = copy.copy(backend)
    lenient.queues = set()
    try:
        lenient.validate_task(task)
    except type(refusal):
        return ""
    if is_unconfigured():
        return f" There is no TASKS setting. {ADD_TASKS}"
    return f" Add it to TASKS[{backend.alias!r}]['QUEUES'], or set that to [] to allow any queue."


def is_ours(backend: Any) -> bool:
    """Return whether a backend, or its class, is NobrokerBackend or a subclass."""
    return getattr(backend, "supports_job_options", False)


def is_immediate(backend: Any) -> bool:
    """Return whether a backend is our ImmediateBackend, whose tasks have no rows."""
    return is_ours(backend) and not backend.stores_jobs


def database_of(backend: Any) -> str | None:
    """Return the alias of a backend's job database, or None for another package's backend."""
    return backend.database if is_ours(backend) else None


def backend_of(result: Any) -> Any:
    """Return the backend of a task result, or None for anything else, such as a job or an ID."""
    return result.task.get_backend() if hasattr(result, "is_finished") else None
