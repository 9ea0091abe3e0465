"""The fields of requests: how each is validated, and its JSON Schema.

Django's form fields are not used, because they coerce types where the protocol rejects them.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from typing import Any, NamedTuple

from .. import conf
from ..exceptions import QueueError
from ..models import BLOCKED_TIME
from ..ukue import codec
from ..values import payloads

MAX_SECONDS = 10**9
UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
DURATION_PART = rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(UNITS)})"
DURATION = rf"[+-]?(?:0|(?:{DURATION_PART})+)"
RFC_3339 = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"
STRING_OR_SPACE = re.compile(r'("(?:[^"\\]++|\\.)*+")|\s+')


class Field(NamedTuple):
    """A field of a request. `parse` returns its value, or raises ValueError."""

    schema: dict[str, Any]
    parse: Callable[[Any], Any]
    # Completes "... must be".
    expected: str


def clean(
    data: Mapping[str, Any], fields: Mapping[str, Field], required: Collection[str]
) -> dict[str, Any]:
    """Return the parsed values of a request, without those that are null; raise QueueError."""
    values = {}
    for name, value in data.items():
        if name not in fields:
            known = ", ".join(fields) or "none"
            raise QueueError(f"Unknown field {name!r:.80}. Valid fields: {known}.")
        if value is not None:
            try:
                values[name] = fields[name].parse(value)
            except (ValueError, TypeError):
                raise QueueError(f"{name} must be {fields[name].expected}.") from None
    for name in required:
        if values.get(name, "") == "":
            raise QueueError(f"{name} is required.")
    return values


def parse_body(body: bytes) -> dict[str, Any]:
    """Return the object in a request body, with `payload` as the JSON text to store."""
    try:
        text = body.decode().strip() or "{}"
    except UnicodeDecodeError:
        raise QueueError("The request body is not valid UTF-8.") from None
    data = payloads.decode(text, lambda: "The request body")
    if not isinstance(data, dict):
        raise QueueError("The request body must be a JSON object.")
    if payloads.is_too_deep(text[1:]):
        raise QueueError(f"A value is nested more than {payloads.MAX_DEPTH} levels deep.")
    if isinstance(data.get("payload"), str):
        data["payload"] = payloads.encode(data["payload"])
    elif data.get("payload") is not None:
        data["payload"] = codec.from_json(_members(text)["payload"])
    return data


def _members(text: str) -> dict[str, str]:
    """Return the compact source of each member of a JSON object: parsing would round numbers."""
    text = STRING_OR_SPACE.sub(r"\1", text)
    decoder, members, end = json.JSONDecoder(), {}, 0
    while text[end] != "}":
        name, colon = decoder.raw_decode(text, end + 1)
        _, end = decoder.raw_decode(text, colon + 1)
        members[name] = text[colon + 1 : end]
    return members


def _valid_if(test: Callable[[Any], object]) -> Callable[[Any], Any]:
    def parse(value: Any) -> Any:
        if not test(value):
            raise ValueError
        return value

    return parse


def integer(least: int, most: int = 2**63 - 1) -> Field:
    """Return the field for an integer in a range."""
    return Field(
        {"type": "integer", "minimum": least, "maximum": most},
        _valid_if(lambda value: type(value) is int and least <= value <= most),
        f"an integer from {least} to {most}",
    )


def url_integer(least: int) -> Field:
    """Return the field for an integer in the path or the query string."""
    field = integer(least)
    return field._replace(parse=lambda text: field.parse(int(text)))


def choice(*values: str) -> Field:
    """Return the field for one of some strings."""
    return Field(
        {"type": "string", "enum": list(values)},
        _valid_if(lambda value: value in values),
        " or ".join(f'"{value}"' for value in values),
    )


def or_blank(field: Field) -> Field:
    """Return a field that also accepts the empty string, which Go clients send for no value."""
    schema = {"anyOf": [field.schema, {"const": ""}]}
    return Field(schema, lambda value: "" if value == "" else field.parse(value), field.expected)


def duration(least: float = -MAX_SECONDS) -> Field:
    """Return the field for a number of seconds or a Go duration string."""

    def parse(value: Any) -> float:
        if isinstance(value, str) and re.fullmatch(DURATION, value):
            total = sum(float(n) * UNITS[unit] for n, unit in re.findall(DURATION_PART, value))
            value = -total if value.startswith("-") else total
        if type(value) not in (int, float) or not least <= value <= MAX_SECONDS:
            raise ValueError
        return float(value)

    seconds = {"type": "number", "minimum": least, "maximum": MAX_SECONDS}
    return Field(
        {"anyOf": [seconds, {"type": "string", "pattern": f"^{DURATION}$"}]},
        parse,
        f'{max(least, 0)} to {MAX_SECONDS:,} seconds, as a number or a string such as "1m30s"',
    )


def _time(value: Any) -> datetime:
    if re.fullmatch(RFC_3339, value, re.IGNORECASE):
        instant = datetime.fromisoformat(value.upper())
        if instant < BLOCKED_TIME:
            return instant
    raise ValueError


def _binary(value: Any) -> bytes:
    # The base64 command wraps its lines.
    return base64.b64decode(re.sub("[\r\n]", "", value), validate=True)


TEXT = Field({"type": "string"}, _valid_if(lambda value: isinstance(value, str)), "a string")
TOKEN = TEXT._replace(schema={"type": "string", "minLength": 1})
BOOLEAN = Field({"type": "boolean"}, _valid_if(lambda value: isinstance(value, bool)), "a boolean")
PAYLOAD = Field({}, str, "a JSON value")
BINARY = Field({"type": "string", "format": "byte"}, _binary, "valid base64")
TIME = Field(
    {"type": "string", "format": "date-time"},
    _time,
    f"an RFC 3339 time before the year {BLOCKED_TIME.year}, such as 2030-01-31T09:00:00Z",
)
QUEUE = Field(
    {"type": "string", "pattern": "^[A-Za-z0-9_.-]{1,128}$"},
    conf.checked_queue_name,
    "1 to 128 letters, digits, underscores, dots or hyphens",
)
JOB_ID = url_integer(1)
LEASE = duration(least=0.001)
