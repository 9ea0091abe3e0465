"""Turns the key of an option and the arguments of a job into the name of a gate."""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Mapping, Sequence
from functools import cached_property
from string import Formatter
from typing import Any

from ... import conf, tasks
from ...exceptions import QueueError
from ...models.tickets import GATE_LENGTH
from ...tasks.calls import signature_of
from ...values import masks, payloads
from ...values.arguments import plain_signature


class Keys(Formatter):
    """Names the gates for the jobs of one task, or for the payload jobs of one queue."""

    def __init__(self, columns: Mapping[str, Any]) -> None:
        self.task = columns["task"]
        self.default = self.task or f"queue {columns['queue']}"
        self.tenant = payloads.decode(columns.get("metadata_text") or "{}").get("tenant")

    def gate(self, kind: str, key: str | None, text: str) -> str:
        """Return the name of a gate for the job with this payload, or raise QueueError."""
        if key is None and kind == "unique":
            key = f"{self.default} {_digest(self._arguments(text))}"
        elif key is None:
            key = self.default
        elif "{" in key or "}" in key:
            key = self._fill(key, self._arguments(text))
        name = f"{kind}:{key}"
        if kind == "unique" and self.tenant is not None:
            # The same arguments name different objects in another tenant's schema.
            name += f" (tenant {self.tenant})"
        if len(name) > GATE_LENGTH or not name.isprintable():
            suffix = f"… {_digest(name)}"
            name = "".join(filter(str.isprintable, name))[: GATE_LENGTH - len(suffix)] + suffix
        return name

    def get_field(self, field_name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        value, used = super().get_field(field_name, args, kwargs)
        # Keys are shown unmasked.
        if masks.has_secret_key({field_name: value}, conf.current().secret_keys):
            return _digest(value), used
        return _canonical(value) if isinstance(value, dict | list | tuple) else value, used

    def _fill(self, key: str, arguments: Mapping[str, Any]) -> str:
        try:
            return self.vformat(key, (), arguments)
        except (LookupError, OverflowError, TypeError, ValueError) as error:
            problem = f"{error} is missing" if isinstance(error, KeyError) else error
            raise QueueError(
                f"The key {key!r} cannot be formatted for {self.default}: {problem}. "
                f"Available names: {', '.join(arguments) or 'nothing':.200}."
            ) from None

    def _arguments(self, text: str) -> dict[str, Any]:
        payload = payloads.decode(text)
        if not self.task:
            return {"payload": payload, **(payload if isinstance(payload, dict) else {})}
        try:
            bound = self._signature.bind_partial(
                *payload.get("args", ()), **payload.get("kwargs", {})
            )
        except TypeError as error:
            raise QueueError(
                f"The arguments don't match the signature of {self.task}: {error}."
            ) from None
        bound.apply_defaults()
        # With what **kwargs has collected.
        return {**bound.kwargs, **bound.arguments}

    @cached_property
    def _signature(self) -> inspect.Signature:
        task = tasks.find(self.task)
        signature = signature_of(task)
        kinds = {parameter.kind for parameter in signature.parameters.values()}
        if kinds == {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}:
            # A decorator that passes its arguments on: the function inside has their names.
            inner = [*plain_signature(inspect.unwrap(task.func)).parameters.values()]
            return inspect.Signature(inner[task.takes_context :])
        return signature


def _canonical(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def _digest(value: Any) -> str:
    return hashlib.sha256(_canonical(value).encode()).hexdigest()[:32]
