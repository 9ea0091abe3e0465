"""Checks of arguments: durations, times, queue names, whole numbers, paths and signatures."""

from __future__ import annotations

import importlib
import inspect
import math
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from types import FunctionType
from typing import Any

from django.conf import settings
from django.utils import timezone

from ..exceptions import HandlerNotFound, QueueError

Expires = float | timedelta | datetime
QUEUE_NAME = re.compile(r"[A-Za-z0-9_.-]{1,128}\Z")
# The attribute in which one of the package's own wrappers says what it takes.
SIGNATURE = "nobroker_signature"
EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
LATEST = datetime(9999, 12, 31, tzinfo=UTC)
# Shorter durations skip the check against LATEST, which saves time for every job.
CENTURY = 100 * 365 * 86400.0


def seconds_of(value: float | timedelta, name: str, *, at_least: float | None = None) -> float:
    """Return a duration in seconds, which may be negative.

    Raises QueueError for anything else, NaN and infinity included, for less than `at_least`, and
    for a duration that ends past the year 9999.
    """
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise QueueError(
            f"{name} must be a number of seconds or a timedelta, not {type(value).__name__}."
        )
    try:
        seconds = float(value)
    except OverflowError:
        seconds = math.inf
    if not math.isfinite(seconds):
        raise QueueError(f"{name} must be a finite number of seconds, not {seconds}.")
    if at_least is not None and seconds < at_least:
        raise QueueError(f"{name} must be at least {at_least:g} seconds, not {seconds:g}.")
    if seconds > CENTURY and seconds > (LATEST - datetime.now(UTC)).total_seconds():
        raise QueueError(f"{name} of {seconds:g} seconds extends past the year 9999.")
    return seconds


def checked_time(value: Any, name: str) -> datetime | None:
    """Return an aware datetime that a column can hold, or None; raise QueueError otherwise."""
    if value is None:
        return None
    if not isinstance(value, datetime):
        raise QueueError(f"{name} must be a datetime, not {type(value).__name__}.")
    if timezone.is_naive(value):
        if settings.USE_TZ:
            raise QueueError(f"{name} must be an aware datetime. Use django.utils.timezone.now().")
        value = timezone.make_aware(value, timezone.get_default_timezone())
    if value >= LATEST:
        raise QueueError(f"{name} is past the year 9999: {value}.")
    # Any time in the past means now, and columns start at 1970.
    instant: datetime = max(value, EARLIEST)
    return instant


def checked_expires(value: Any, name: str = "expires") -> float | datetime | None:
    """Return seconds, an aware datetime or None; raise QueueError for anything else."""
    if value is None or isinstance(value, datetime):
        return checked_time(value, name)
    if not isinstance(value, int | float | timedelta):
        kind = type(value).__name__
        raise QueueError(
            f"{name} must be a number of seconds, a timedelta or a datetime, not {kind}."
        )
    return seconds_of(value, name, at_least=0)


def whole_number(value: Any, name: str, *, least: int, most: int | None = None) -> int:
    """Return `value`; raise QueueError unless it is an integer from `least` to `most`.

    Booleans are refused.
    """
    is_number = isinstance(value, int) and not isinstance(value, bool)
    if not is_number or value < least or (most is not None and value > most):
        bounds = f"of at least {least}" if most is None else f"from {least} to {most}"
        raise QueueError(f"{name} must be an integer {bounds}, not {value!r:.80}.")
    return int(value)


def can_call(value: Any) -> bool:
    """Like callable(), but false for a task, whose __call__() only explains the mistake."""
    kind = type(value)
    return callable(value) and not (hasattr(kind, "module_path") and hasattr(kind, "enqueue"))


def find_function(path: str) -> Any:
    """Import `package.module.function` or `package.module:Class.method`.

    Raises HandlerNotFound if there is nothing, and whatever the module raises.
    """
    module, colon, name = path.partition(":")
    if not colon:
        module, _, name = path.rpartition(".")
    if not module or not name:
        raise HandlerNotFound(f"{path!r:.200} is not the dotted path of a function.")
    try:
        found = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name and (module == error.name or module.startswith(f"{error.name}.")):
            raise HandlerNotFound(
                f"Could not find the module {module} for the handler {path}. For a method, use "
                "module:Class.method."
            ) from error
        raise
    for part in name.split("."):
        if not hasattr(found, part):
            raise HandlerNotFound(
                f"The module {module} does not define {name} for the handler {path}."
            )
        found = getattr(found, part)
    return found


@lru_cache(maxsize=1024, typed=True)
def plain_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's own signature, ignoring any function that it wraps."""
    if type(function) is not FunctionType:
        # A proxy object may accept anything, whatever function it wraps.
        return inspect.signature(lambda *args, **kwargs: None)
    if isinstance(declared := vars(function).get(SIGNATURE), inspect.Signature):
        return declared
    # Without __wrapped__, __signature__ and annotations, which need not be importable.
    bare = FunctionType(
        function.__code__, {}, function.__name__, function.__defaults__, function.__closure__
    )
    bare.__kwdefaults__ = function.__kwdefaults__
    return inspect.signature(bare)
