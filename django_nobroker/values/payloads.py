"""Payloads as JSON text. A value that JSON would change is refused before it is written."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from inspect import isroutine
from pathlib import PurePath
from types import CoroutineType
from typing import Any, Never
from uuid import UUID

from django.core.files import File
from django.db.models import Model, QuerySet
from django.utils.datastructures import MultiValueDict
from django.utils.functional import Promise

from ..exceptions import SerializationError

MAX_BYTES = 8 * 1024 * 1024
MAX_DEPTH = 500

# Possessive, or the engine would keep a backtracking point for each character. The closing quote is
# optional, or an unterminated string would be scanned again from each of its escaped quotes.
_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?')


def encode(value: Any, where: str = "payload") -> str:
    """Return `value` as ASCII JSON, which every database stores byte for byte.

    Raises SerializationError, naming the place inside the value, for anything that would not be
    equal after decoding (a tuple becomes a list), for nesting over 500 levels and for text over
    8 MiB.
    """
    return encode_and_read(value, where)[0]


def encode_and_read(value: Any, where: str = "payload") -> tuple[str, Any]:
    """Return the result of `encode` and an equal copy of the value, decoded from it."""
    try:
        text = _ENCODER.encode(value)
        if len(text) <= MAX_BYTES and _depth(text) <= MAX_DEPTH:
            back = _SCAN(text, 0)[0]
            if back == value:
                return text, back
    except RecursionError:
        raise SerializationError(
            f"{where} is nested too deeply, or contains a circular reference."
        ) from None
    except (TypeError, ValueError, UnicodeError) as error:
        raise SerializationError(_complaint(value, where) or f"{where}: {error}.") from None
    if len(text) > MAX_BYTES:
        raise SerializationError(
            f"{where} is {len(text):,} bytes of JSON, but the limit is {MAX_BYTES:,}. "
            "Keep large data in a file or a model and enqueue its key."
        )
    if _depth(text) > MAX_DEPTH:
        raise SerializationError(
            f"{where} is nested more than {MAX_DEPTH} levels deep; flatten it."
        )
    raise SerializationError(
        _complaint(value, where) or f"{where} would be changed by a round trip through JSON."
    )


def decode(text: str, where: Callable[[], str] = lambda: "payload") -> Any:
    """Return the value that `text` holds; `where` names it in errors.

    Raises SerializationError for text that is not JSON; NaN and Infinity are not JSON.
    """
    try:
        value, end = _SCAN(text, 0)
        if end == len(text):
            return value
    except (StopIteration, ValueError, TypeError, RecursionError):
        # The text has surrounding whitespace or is invalid. The slower decoder handles both.
        pass
    try:
        return _DECODER.decode(text)
    except (ValueError, TypeError, RecursionError) as error:
        raise SerializationError(f"{where()} is not valid JSON: {error}.") from None


def is_too_deep(text: str) -> bool:
    """Return whether a JSON text is nested over 500 levels."""
    return len(text) > MAX_DEPTH and _depth(text) > MAX_DEPTH


def instead_of(value: Any) -> str:
    """Return advice on what to use instead of a value that JSON cannot hold."""
    for types, advice in _INSTEAD:
        if isinstance(value, types):
            return advice
    if hasattr(type(value), "model_dump"):
        return 'convert it with model_dump(mode="json")'
    if is_dataclass(value) and not isinstance(value, type):
        return "convert it with dataclasses.asdict()"
    return "use strings, numbers, booleans, None, lists and dictionaries"


def _refuse_constant(name: str) -> Never:
    raise ValueError(f"{name} is not a JSON value")


# Created once: json.dumps() and json.loads() would create one for each payload.
_ENCODER = json.JSONEncoder(allow_nan=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(parse_constant=_refuse_constant)
# Like decode(), but without the whitespace scan, which is slower than parsing a small payload.
_SCAN: Callable[[str, int], tuple[Any, int]] = _DECODER.scan_once  # type: ignore[attr-defined]


_INSTEAD: tuple[tuple[Any, str], ...] = (
    ((tuple, set, frozenset), "convert it to a list"),
    (Model, "use its pk, and fetch the object in the job"),
    (QuerySet, 'use a list of keys, list(queryset.values_list("pk", flat=True))'),
    (File, "store the file, and use its name"),
    ((date, time), "convert it with isoformat()"),
    (timedelta, "use its total_seconds()"),
    (Enum, "use its value"),
    ((Decimal, UUID, PurePath, Promise), "convert it with str()"),
    ((bytes, bytearray, memoryview), "decode it, or use base64 for binary data"),
    (Mapping, "convert it to a dictionary with string keys"),
    (CoroutineType, "await it in an async function"),
)


def _depth(text: str) -> int:
    """Return how deep the arrays and objects of this JSON text are nested."""
    if len(text) <= MAX_DEPTH or text.count("[") + text.count("{") <= MAX_DEPTH:
        return 0
    deepest = level = 0
    for character in _STRING.sub("", text):
        if character in "[{":
            level += 1
            deepest = max(deepest, level)
        elif character in "]}":
            level -= 1
    return deepest


def _complaint(value: Any, where: str) -> str | None:
    """Return the error for the first place in `value` that JSON cannot hold, or None."""
    try:
        return _first_complaint(value, where)
    except RecursionError:
        return f"{where} is nested too deeply, or contains a circular reference."


def _first_complaint(value: Any, where: str) -> str | None:
    if value is None or isinstance(value, bool | str):
        return None
    if isinstance(value, int):
        if _is_printable(value):
            return None
        return f"{where} is an integer too long for JSON; convert it with hex()."
    if isinstance(value, float):
        if value - value == 0:
            return None
        return f"{where} is {value}, which JSON cannot represent; use None or a string."
    if isinstance(value, MultiValueDict):
        return (
            f"{where} is a {type(value).__name__:.100}, which may have several values for a key; "
            "use value.dict() to keep the last value, or dict(value.lists()) to keep them all."
        )
    if isinstance(value, dict):
        return _mapping_complaint(value, where)
    if isinstance(value, list):
        found = (_first_complaint(item, f"{where}[{index}]") for index, item in enumerate(value))
        return next((complaint for complaint in found if complaint), None)
    kind = type(value).__name__
    if where == "payload" and (isroutine(value) or hasattr(type(value), "module_path")):
        return (
            f"payload is a {kind:.100}, but a Queue takes only JSON data. To run a function, "
            "decorate it with @task and call its own enqueue()."
        )
    return f"{where} is a {kind:.100}, which JSON cannot represent; {instead_of(value)}."


def _mapping_complaint(value: Mapping[Any, Any], where: str) -> str | None:
    for key, item in value.items():
        if not isinstance(key, str):
            return (
                f"{where} has the key {key!r:.80}, but JSON keys must be strings; convert it with "
                "str()."
            )
        complaint = _first_complaint(item, f"{where}[{key!r:.80}]")
        if complaint:
            return complaint
    return None


def _is_printable(number: int) -> bool:
    try:
        return bool(int.__repr__(number))
    except ValueError:  # sys.set_int_max_str_digits()
        return False
