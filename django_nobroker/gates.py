"""The options that decide when a job may start: limits, rates, order, uniqueness, dependencies.

This module only validates them. `transitions.gates` enforces them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from datetime import timedelta
from string import Formatter
from typing import Any, Literal, TypedDict

from .exceptions import QueueError
from .values.arguments import CENTURY, plain_signature, seconds_of, whole_number

MAX_COUNT = 2**31 - 1
FOR_PAYLOADS = (
    "For payload jobs, pass limit, rate, unique and ordered to Queue.enqueue() or set them in the "
    "queue's GATES setting, because the enqueuing process doesn't import the handler."
)


@dataclass(frozen=True)
class Limit:
    """At most `count` jobs with the same key run at a time, across all workers and queues.

    `key` is a format string over the task's arguments or the payload's items, such as
    "shop:{shop_id}". It defaults to the name of the task, or of the queue for a payload job.
    """

    count: int
    key: str | None = None

    def __post_init__(self) -> None:
        whole_number(self.count, "The count of a Limit", least=1, most=MAX_COUNT)
        key_fields(self.key)


@dataclass(frozen=True)
class Rate:
    """At most `count` attempts with the same key start in any `per` seconds. See Limit for keys."""

    count: int
    per: float | timedelta = 1.0
    key: str | None = None

    def __post_init__(self) -> None:
        whole_number(self.count, "The count of a Rate", least=1, most=MAX_COUNT)
        _period(self.per, "per")
        key_fields(self.key)


@dataclass(frozen=True)
class Unique:
    """Jobs with the same key are merged into one, until that has "started" or "finished".

    The key defaults to the task and its arguments, or the queue and the payload. With `debounce`,
    the newest job runs once none was enqueued for that many seconds, or `at_most` seconds after
    the first.
    """

    key: str | None = None
    _: KW_ONLY
    until: Literal["started", "finished"] = "started"
    debounce: float | timedelta | None = None
    at_most: float | timedelta | None = None

    def __post_init__(self) -> None:
        key_fields(self.key)
        if self.until not in ("started", "finished"):
            raise QueueError(f'until must be "started" or "finished", not {self.until!r:.80}.')
        if self.debounce is None:
            if self.at_most is not None:
                raise QueueError("at_most requires debounce.")
            return
        debounce = _period(self.debounce, "debounce")
        if self.at_most is not None and _period(self.at_most, "at_most") < debounce:
            raise QueueError("at_most must not be shorter than debounce.")
        if self.until == "finished":
            raise QueueError(
                'debounce cannot be combined with until="finished", which drops the newest job.'
            )


class GateOptions(TypedDict, total=False):
    """The gates that Queue.enqueue() and Task.using() accept."""

    limit: Limit | None
    rate: Rate | None
    unique: Unique | None
    ordered: str | None
    after: Any
    after_ended: Any
    batch: Any


# The options with a key, each with its type and an example.
POLICY_OPTIONS = {
    "limit": (Limit, 'Limit(2, key="shop:{shop_id}")'),
    "rate": (Rate, "Rate(100, per=60)"),
    "unique": (Unique, "Unique()"),
    "ordered": (str, '"account:{account_id}"'),
}
_REORDERS = "later jobs would overtake it"
_CONFLICTS = (
    ("ordered", "after", _REORDERS),
    ("ordered", "after_ended", _REORDERS),
    ("ordered", "unique", _REORDERS),
    ("unique", "batch", "a member could be merged into a job outside the batch"),
)


@dataclass(frozen=True, kw_only=True)
class Gates:
    """A valid combination of GateOptions."""

    limit: Limit | None = None
    rate: Rate | None = None
    unique: Unique | None = None
    ordered: str | None = None
    # Jobs, task results and batches, which are validated at enqueue.
    after: tuple[Any, ...] = ()
    after_ended: tuple[Any, ...] = ()
    batch: Any = None

    def __post_init__(self) -> None:
        for name, (kind, example) in POLICY_OPTIONS.items():
            value = getattr(self, name)
            if value is not None and not isinstance(value, kind):
                raise QueueError(f"{name} must be a value such as {example}, not {value!r:.80}.")
        key_fields(self.ordered)
        for first, second, reason in _CONFLICTS:
            if getattr(self, first) and getattr(self, second):
                raise QueueError(f"{first} cannot be combined with {second}: {reason}.")

    def check_keys(self, function: Callable[..., Any]) -> None:
        """Raise QueueError if a key names an argument that the function doesn't take."""
        parameters = plain_signature(function).parameters
        if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return
        keys = [option.key for option in (self.limit, self.rate, self.unique) if option]
        for key in (*keys, self.ordered):
            if missing := key_fields(key) - parameters.keys():
                raise QueueError(
                    f"The key {key!r} refers to {min(missing)!r}, which is not an argument of "
                    f"{getattr(function, '__name__', function)}({', '.join(parameters)}). "
                    f"{FOR_PAYLOADS}"
                )


def combine(base: Gates | None, options: Mapping[str, Any]) -> Gates | None:
    """Return `base` overridden by the options that aren't None, or None if there are no gates."""
    if not options:
        return base
    if unknown := options.keys() - GateOptions.__optional_keys__:
        raise TypeError(f"enqueue() got an unexpected keyword argument {min(unknown)!r}")
    given = {name: value for name, value in options.items() if value is not None}
    for name in given.keys() & {"after", "after_ended"}:
        value = given[name]
        is_many = isinstance(value, Iterable) and not isinstance(value, str | bytes)
        given[name] = tuple(value) if is_many else (value,)
    gates = replace(base or Gates(), **given)
    return None if gates == Gates() else gates


def override(base: Gates | None, gates: Gates | None) -> Gates | None:
    """Return `base` overridden by the options that `gates` sets."""
    return combine(base, vars(gates)) if base and gates else base or gates


def key_fields(key: Any) -> set[str]:
    """Return the argument names in a key; raise QueueError if it isn't a valid format string."""
    if key is None:
        return set()
    if not isinstance(key, str) or not key:
        raise QueueError(f'A key must be a string such as "shop:{{shop_id}}", not {key!r:.80}.')
    try:
        fields = [field for _, field, _, _ in Formatter().parse(key) if field is not None]
    except ValueError as error:
        raise QueueError(f"The key {key!r:.200} is not a valid format string: {error}.") from None
    if not all(re.fullmatch(r"(?!\d)[\w-]+(\[[^]]+\])*", field) for field in fields):
        raise QueueError(
            f"The key {key!r:.200} must name its arguments, as in {{shop_id}} or {{order[id]}}. "
            "Write {{ and }} for literal braces."
        )
    return {field.partition("[")[0] for field in fields}


def _period(value: float | timedelta, name: str) -> float:
    seconds = seconds_of(value, name, at_least=0.001)
    if seconds > CENTURY:
        raise QueueError(f"{name} must be less than 100 years.")
    return seconds
