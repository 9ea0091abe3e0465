"""Tells this package's task backends from others, without importing the tasks framework."""

from __future__ import annotations

from typing import Any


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
