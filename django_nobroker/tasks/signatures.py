"""What a task takes: the parameters of the function that is called, not of one that it wraps.

A decorator may add arguments or take them away, and `functools.wraps` then shows the parameters
of the function inside.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .framework import Task

# What is set with using(), and often given to enqueue() instead.
TERMS = ("job_id", "subject", "priority", "queue_name", "run_after", "backend")
_CONTEXTLIB = vars(contextlib)


def signature_of(task: Task[..., Any]) -> inspect.Signature:
    """Return what a task takes from those who enqueue it: its context is not theirs to give."""
    signature = _signature(without_context_managers(task.func))
    context = next(iter(signature.parameters.values()), None)
    if not task.takes_context or context is None:
        return signature
    if context.kind not in {context.POSITIONAL_ONLY, context.POSITIONAL_OR_KEYWORD}:
        return signature
    return signature.replace(parameters=[*signature.parameters.values()][1:])


def check_arguments(task: Task[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise TypeError for arguments that the task's function cannot be called with."""
    function = without_context_managers(task.func)
    context = [None] if task.takes_context else []
    if _surely_fit(function, len(context) + len(args), kwargs):
        return
    try:
        signature = _signature(function)
        # First what it does not take: beside a misspelt name the right one is missing as well.
        signature.bind_partial(*context, *args, **kwargs)
        signature.bind(*context, *args, **kwargs)
    except TypeError as error:
        takes = signature_of(task)
        hints = [
            f" For the {name} of the job: {task.name}.using({name}=...).enqueue(...)."
            for name in TERMS
            if name in kwargs and name not in takes.parameters
        ]
        raise TypeError(
            f"{task.module_path}: {error}. It takes {takes!s:.500}.{''.join(hints)}"
        ) from None


def without_context_managers(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function below decorators like Django's `atomic`, which pass its arguments on."""
    while getattr(function, "__globals__", None) is _CONTEXTLIB:
        if (inner := getattr(function, "__wrapped__", None)) is None:
            break
        function = inner
    return function


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    if type(function) is not FunctionType:
        # An object that passes for the function it wraps: only its call knows what it takes.
        return inspect.signature(lambda *args, **kwargs: None)
    # Without __wrapped__, __signature__ and annotations, which need not be importable.
    bare = FunctionType(
        function.__code__, {}, function.__name__, function.__defaults__, function.__closure__
    )
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare)


def _surely_fit(function: Any, count: int, kwargs: Mapping[str, Any]) -> bool:
    """Return True if `count` positional arguments and these by name fit; False if in doubt.

    About ten times as fast as making a Signature and binding to it.
    """
    if type(function) is not FunctionType:
        return False
    code = function.__code__
    if code.co_posonlyargcount or code.co_kwonlyargcount:
        return False
    most = code.co_argcount
    if count > most and not code.co_flags & inspect.CO_VARARGS:
        return False
    least = most - len(function.__defaults__ or ())
    if not kwargs:
        return count >= least
    names = code.co_varnames
    if not kwargs.keys() >= {*names[count:least]}:
        return False
    if code.co_flags & inspect.CO_VARKEYWORDS:
        return kwargs.keys().isdisjoint(names[: min(count, most)])
    return kwargs.keys() <= {*names[count:most]}
