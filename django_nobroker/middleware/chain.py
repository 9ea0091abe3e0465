"""Loads NOBROKER["MIDDLEWARE"] and calls it in order. The first entry is the outermost.

Each class is instantiated once per process, and all threads share the instance.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction, unwrap
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Error
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .. import conf

if TYPE_CHECKING:
    from ..models import Job


def collect_metadata() -> dict[str, Any]:
    """Return the metadata for jobs that are enqueued now."""
    metadata: dict[str, Any] = {}
    for middleware in installed():
        if hasattr(middleware, "enqueue"):
            middleware.enqueue(metadata)
    return metadata


@contextmanager
def run(job: Job) -> Iterator[None]:
    """Wrap one attempt of a job in all middleware."""
    with ExitStack() as stack:
        for middleware in installed():
            if hasattr(middleware, "run"):
                stack.enter_context(middleware.run(job))
        yield


def installed() -> list[Any]:
    """Return the middleware instances; raise ImproperlyConfigured if one is unusable."""
    return [_load(path) for path in conf.current().middleware]


@lru_cache
def _load(path: str) -> Any:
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
        raise ImproperlyConfigured(f"The run() method of {where} needs @contextmanager.")
    return middleware


def check_middleware(**kwargs: Any) -> list[CheckMessage]:
    """Return an error for each middleware that cannot be used."""
    errors: list[CheckMessage] = []
    hint = "Name a class that takes no arguments and defines enqueue(metadata), run(job) or both."
    for path in () if conf.problems() else conf.current().middleware:
        try:
            _load(path)
        except ImproperlyConfigured as error:
            errors.append(Error(str(error), hint=hint, id="nobroker.E013"))
    return errors
