"""Reads from a task's annotations what its parameters ask of a file's columns.

An annotation that cannot be resolved asks for nothing.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Literal, Union, get_args, get_origin
from uuid import UUID

from django_nobroker.policies import policy_of
from django_nobroker.tasks import typed
from django_nobroker.values.arguments import plain_signature

from .columns import Wanted

if TYPE_CHECKING:
    from django_nobroker.tasks.framework import Task

# How a typed task's values are written as text.
FORMATS = {
    date: "YYYY-MM-DD",
    datetime: "YYYY-MM-DD HH:MM:SS+HH:MM",
    time: "HH:MM:SS",
    timedelta: "HH:MM:SS",
}
# The types that have no value such as "NA" or "NULL".
NON_TEXT_TYPES = {bool, int, float, Decimal, UUID, *FORMATS}


def wanted_by(task: Task[..., Any]) -> dict[str, Wanted]:
    """Return what each annotated parameter of a task asks for."""
    function = inspect.unwrap(task.func)
    is_typed = policy_of(task.func).typed
    wanted = {}
    for name, parameter in plain_signature(function).parameters.items():
        try:
            kinds = _kinds(typed.type_hint(function, name))
        except Exception:
            continue
        if Any in kinds:
            continue
        is_optional = NoneType in kinds or parameter.default is None
        others = kinds - {NoneType}
        reads_na_as_none = is_optional and others <= NON_TEXT_TYPES
        kind = others.pop() if len(others) == 1 else None
        if kind is Decimal and not is_typed:
            # The task would get the text, and can do more with a number.
            kind = None
        wanted[name] = Wanted(kind, is_optional, reads_na_as_none)
    return wanted


def format_hint(task: Task[..., Any], refusal: Exception) -> str:
    """Return a sentence that names the format, if a refusal is about a date or time."""
    wanted = wanted_by(task).get(getattr(refusal, "parameter", ""))
    if wanted and wanted.kind in FORMATS:
        return f" Write it as {FORMATS[wanted.kind]}."
    return ""


def misfits(wanted: Mapping[str, Wanted], kwargs: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each name whose JSON value is quoted but shouldn't be, or the reverse, with advice."""
    for name in sorted(wanted.keys() & kwargs.keys()):
        kind = wanted[name].kind
        given = type(kwargs[name])
        if given is str and kind in (bool, int, float):
            yield name, f"is text, although the task asks for {kind.__name__}. Remove its quotes."
        elif kind is str and given in (bool, int, float):
            yield name, "is not text, although the task asks for str. Put it in quotes."


def _kinds(hint: Any, aliases: tuple[Any, ...] = ()) -> set[Any]:
    """Return the types that an annotation allows, without their arguments."""
    hint, aliases = typed.unwrapped(hint, aliases)
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        return {kind for arg in args for kind in _kinds(arg, aliases)}
    if origin is Literal:
        return {kind for value in args for kind in _kinds(type(value))}
    if isinstance(hint, type) and issubclass(hint, str):
        return {str}
    return {origin or hint}
