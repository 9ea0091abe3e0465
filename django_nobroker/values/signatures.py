"""Reads the parameters of a function without evaluating its annotations, as Python 3.14 would."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import lru_cache
from types import FunctionType
from typing import Any


@lru_cache(maxsize=1024, typed=True)
def plain_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the parameters that a function itself has."""
    if type(function) is not FunctionType:
        # An object that passes for the function it wraps: only its call knows what it takes.
        return inspect.signature(lambda *args, **kwargs: None)
    # Without __wrapped__, __signature__ and annotations, which need not be importable.
    bare = FunctionType(
        function.__code__, {}, function.__name__, function.__defaults__, function.__closure__
    )
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare)
