"""Finds the positional arguments of a task that are secret, by their parameter names.

If the arguments cannot be matched to parameters with certainty, all of them are treated as secret.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Container, Sequence
from functools import lru_cache
from typing import Any

from ..exceptions import NotATask, UnknownTask
from ..integrations import adapters
from ..masking import masks
from . import SUPPORTED, find
from .calls import without_context_managers

ALL = range(sys.maxsize)


@lru_cache(maxsize=1024)
def secret_positions(path: str, keys: tuple[str, ...]) -> Container[int]:
    """Return the indexes of the secret positional arguments of the task at a dotted path."""
    if not path or not keys:
        return ()
    if adapter := adapters.find(path):
        return adapter.secret_positions(path, keys)
    if not SUPPORTED:
        return ALL
    try:
        task = find(path)
    except (NotATask, UnknownTask):
        return ALL
    return positions_in(task.func, keys, skip=int(task.takes_context))


def positions_in(
    function: Callable[..., Any], keys: Sequence[str], *, skip: int = 0
) -> Container[int]:
    """Return the same for a function whose first `skip` arguments are not in the payload."""
    function = without_context_managers(function)
    if not inspect.isfunction(function):
        return ALL
    if hasattr(function, "__wrapped__") and positions_in(function.__wrapped__, keys):
        # The decorator may add, drop or reorder arguments.
        return ALL
    # Unlike inspect.signature(), this never evaluates annotations.
    names, varargs, _ = inspect.getargs(function.__code__)
    names = names[skip : function.__code__.co_argcount]
    secret = {index for index, name in enumerate(names) if masks.is_secret(name, keys)}
    if varargs and masks.is_secret(varargs, keys):
        return ALL[min(secret, default=len(names)) :]
    return secret
