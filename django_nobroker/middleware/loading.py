"""Instantiates the classes in NOBROKER["MIDDLEWARE"], once per process for all threads."""

from __future__ import annotations

from functools import lru_cache
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, unwrap
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

ROLES = ("owner", "context", "trace")


@lru_cache
def load(path: str) -> Any:
    """Return the instance of a middleware; raise ImproperlyConfigured if it is unusable."""
    where = f"{path!r} in NOBROKER['MIDDLEWARE']"
    try:
        middleware = import_string(path)()
    except Exception as error:
        raise ImproperlyConfigured(
            f"{where} could not be loaded: {type(error).__name__}: {error}"
        ) from error
    hooks = [getattr(middleware, name) for name in ("enqueue", "run") if hasattr(middleware, name)]
    if any(iscoroutinefunction(hook) or isasyncgenfunction(unwrap(hook)) for hook in hooks):
        raise ImproperlyConfigured(f"The methods of {where} must not be async.")
    if isgeneratorfunction(getattr(middleware, "run", None)):
        raise ImproperlyConfigured(f"The run() method of {where} must use @contextmanager.")
    roles = getattr(middleware, "metadata_roles", {})
    if not isinstance(roles, dict) or any(role not in ROLES for role in roles.values()):
        raise ImproperlyConfigured(
            f"metadata_roles of {where} must be a dictionary that gives each key the role "
            "'owner', 'context' or 'trace'."
        )
    return middleware
