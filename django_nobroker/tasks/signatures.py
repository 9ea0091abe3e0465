"""Task signatures: the parameters of the called function, not of any function it wraps.

A decorator may add arguments or take them away, and `functools.wraps` then shows the parameters
of the function inside.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from ..values.signatures import plain_signature

if TYPE_CHECKING:
    from .framework import Task

# Options of using() that are often passed to enqueue() by mistake.
TERMS = ("job_id", "subject", "priority", "queue_name", "run_after", "backend", "expires")
_CONTEXTLIB = vars(contextlib)


def signature_of(task: Task[..., Any]) -> inspect.Signature:
    """Return the signature that callers of enqueue() see, which excludes the context."""
    signature = plain_signature(without_context_managers(task.func))
    context = next(iter(signature.parameters.values()), None)
    if not task.takes_context or context is None:
        return signature
    if context.kind not in {context.POSITIONAL_ONLY, context.POSITIONAL_OR_KEYWORD}:
        return signature
    return signature.replace(parameters=[*signature.parameters.values()][1:])


def check_arguments(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise TypeError for arguments that the task's function cannot be called with."""
    if error := mismatch(task, args, kwargs):
        takes = signature_of(task)
        hints = [
            f" To set the job's {name}, use {task.name}.using({name}=...).enqueue(...)."
            for name in TERMS
            if name in kwargs and name not in takes.parameters
        ]
        raise TypeError(f"{task.module_path}: {error}. It takes {takes!s:.500}.{''.join(hints)}")


def mismatch(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> str | None:
    """Return why a task cannot be called with these arguments, or None if it can."""
    return _mismatch(task.func, len(args) + bool(task.takes_context), *kwargs)


@lru_cache(maxsize=512, typed=True)
def _mismatch(function: Callable[..., Any], positional: int, /, *keywords: str) -> str | None:
    signature = plain_signature(without_context_managers(function))
    args, kwargs = [None] * positional, dict.fromkeys(keywords)
    try:
        # Report a misspelt name rather than the missing one that it stands for.
        signature.bind_partial(*args, **kwargs)
        signature.bind(*args, **kwargs)
    except TypeError as error:
        return str(error)
    return None


def without_context_managers(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function below decorators like Django's `atomic`, which pass its arguments on."""
    while getattr(function, "__globals__", None) is _CONTEXTLIB:
        if (inner := getattr(function, "__wrapped__", None)) is None:
            break
        function = inner
    return function
