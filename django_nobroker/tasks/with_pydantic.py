"""Converts the values of a task with `pydantic=True`. No other module imports Pydantic.

An argument arrives as it was given, or is refused when it is enqueued. Errors never quote a value,
which may be a secret.
"""

from __future__ import annotations

import dataclasses
import json
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import pydantic

from ..exceptions import SerializationError
from ..values import payloads

# Validation by field name needs this version.
if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 11):
    raise ImportError(f"Pydantic {pydantic.VERSION} is too old")

Path = tuple[Any, ...]
SECRETS = (pydantic.Secret, pydantic.SecretBytes, pydantic.SecretStr)
MAX_ERRORS = 5


class Converter:
    """Converts the values of one annotation.

    The message of a SerializationError continues a sentence that names the value.
    """

    def __init__(self, hint: Any) -> None:
        self._adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(hint)
        # Pydantic would put off the error for an undefined name until the first value.
        self._adapter.rebuild()
        self.may_empty_values = _has_iterable_in_union(self._adapter.core_schema)

    def load(self, value: Any) -> Any:
        """Validate a value, or its stored form."""
        try:
            # A strict model accepts a date as a string only from JSON.
            validate = partial(self._adapter.validate_json, payloads.encode(value))
        except SerializationError:
            validate = partial(self._adapter.validate_python, value)
        try:
            return validate(by_alias=True, by_name=True)
        except pydantic.ValidationError as invalid:
            # Even the message of an error may quote the input.
            errors = invalid.errors()[:MAX_ERRORS]
            codes = "; ".join(f"{error['type']} at {_dotted(error['loc'])}" for error in errors)
        raise SerializationError(f"is not valid: {codes}. Correct the value or the annotation")

    def dump_argument(self, given: Any) -> Any:
        """Return the stored form of an argument, unless loading it would give another value."""
        value = self.load(given)
        stored = self._dump(value)
        try:
            received = self.load(stored)
        except SerializationError as error:
            raise SerializationError(f"cannot be stored, because its JSON {error}") from None
        _refuse_changes(value, received, ())
        return stored

    def dump_result(self, given: Any) -> Any:
        """Return the stored form of a result. It may be lossy, because the work is done."""
        try:
            return self._dump(self.load(given))
        except SerializationError:
            raise
        except Exception as error:
            # Pydantic passes on a validator's other errors, and a retry would repeat the work.
            kind = type(error).__name__
        raise SerializationError(f"has made a validator raise {kind}")

    def _dump(self, value: Any) -> Any:
        try:
            text = self._adapter.dump_json(
                value,
                exclude=_none_by_default(value) or None,
                by_alias=False,
                round_trip=True,
                # A warning would quote the value.
                warnings=False,
            )
        except (RecursionError, ValueError):
            raise SerializationError(
                "cannot be written as JSON. Remove circular references, or add a serializer"
            ) from None
        return json.loads(text)


def _has_iterable_in_union(schema: Any) -> bool:
    """Return whether a union has an `Iterable`, which Pydantic uses up while it tries a choice."""
    if isinstance(schema, list | tuple):
        return any(map(_has_iterable_in_union, schema))
    if not isinstance(schema, dict):
        return False
    if schema.get("type") == "union":
        for choice in schema.get("choices", ()):
            if isinstance(choice, dict) and choice.get("type") == "generator":
                return True
    # A default is the project's data, and may look like a schema.
    return any(_has_iterable_in_union(part) for key, part in schema.items() if key != "default")


def _parts(value: Any) -> dict[Any, Any]:
    """Return the fields or items of a value, without its private attributes."""
    if isinstance(value, pydantic.RootModel):
        return _parts(value.root) or {"root": value.root}
    if isinstance(value, pydantic.BaseModel):
        fields = {name: getattr(value, name, None) for name in type(value).model_fields}
        return fields | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


def _none_by_default(value: Any) -> dict[Any, Any]:
    """Return the fields that are None only by default, in the form of Pydantic's `exclude`.

    If they were stored, the task's `model_dump(exclude_unset=True)` would include them.
    """
    is_model = isinstance(value, pydantic.BaseModel) and not isinstance(value, pydantic.RootModel)
    excluded: dict[Any, Any] = {}
    for name, part in _parts(value).items():
        if is_model and part is None and name not in value.model_fields_set:
            excluded[name] = True
        elif nested := _none_by_default(part):
            excluded[name] = nested
    return excluded


def _refuse_changes(sent: Any, received: Any, path: Path) -> None:
    """Raise SerializationError at the first place where two values differ."""
    has_fields = isinstance(sent, pydantic.BaseModel) or dataclasses.is_dataclass(sent)
    if has_fields and type(sent) is not type(received):
        raise SerializationError(
            f"would arrive with a {type(received).__name__} instead of a {type(sent).__name__} at "
            f"{_dotted(path)}. Name the class in the annotation, and give a union a discriminator"
        )
    sent_parts = _parts(sent)
    received_parts = _parts(received)
    if (sent_parts or has_fields) and sent_parts.keys() == received_parts.keys():
        for name, part in sent_parts.items():
            _refuse_changes(part, received_parts[name], (*path, name))
        return
    are_nan = sent != sent and received != received
    if sent == received or are_nan or _is_same_moment(sent, received):
        return
    if isinstance(sent, SECRETS):
        raise SerializationError(
            f"has a secret at {_dotted(path)}, which would arrive as asterisks. Pass an ID, and "
            "look the secret up in the task"
        )
    raise SerializationError(
        f"would arrive with another value at {_dotted(path)}. Check its type, validators and "
        "serializers, and that it isn't excluded"
    )


def _is_same_moment(sent: Any, received: Any) -> bool:
    # A time in an hour that its zone repeats or skips never equals one with another tzinfo.
    are_aware = all(
        isinstance(value, datetime) and value.utcoffset() is not None for value in (sent, received)
    )
    return are_aware and sent - received == timedelta(0)


def _dotted(path: Path) -> str:
    return ".".join(f"{part!s:.40}" for part in path) or "the top level"
