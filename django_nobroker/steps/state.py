"""The `state` of a loop, which is stored with its cursor.

A step's value is the bare cursor, a JSON array, unless the loop has a state.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ..exceptions import SerializationError
from ..values import payloads


class Position(NamedTuple):
    """The two parts of a loop's stored value."""

    cursor: str | None
    state: dict[str, Any] | None


def unpack(value: str | None) -> Position:
    """Return the parts of a step's value. The state is a fresh copy."""
    if value is None or not value.startswith("{"):
        return Position(value, None)
    return Position(**payloads.decode(value))


def pack(cursor: str | None, state: Any, name: str) -> str:
    """Return a step's value. Raise SerializationError unless a resume would get the same state."""
    where = f"the state of loop {name!r}"
    text = payloads.encode(state, where)
    if type(state) is not dict:
        raise SerializationError(f"{where} must be a dict, not {type(state).__name__}.")
    _refuse_subclasses(state, where)
    return f'{{"cursor":{payloads.encode(cursor)},"state":{text}}}'


def _refuse_subclasses(value: Any, where: str) -> None:
    if not isinstance(value, dict | list):
        return
    if type(value) not in (dict, list):
        raise SerializationError(
            f"{where} contains a {type(value).__name__}, which would be a plain dict or list "
            "after a resume. Use a plain one from the start."
        )
    for item in value.values() if isinstance(value, dict) else value:
        _refuse_subclasses(item, where)


def restore(live: Any, saved: Any) -> Any:
    """Return `saved`, but in the dicts and lists of `live`, which variables may refer to."""
    if isinstance(live, list) and isinstance(saved, list):
        live[:] = saved
    elif isinstance(live, dict) and isinstance(saved, dict):
        items = {key: restore(live.get(key), value) for key, value in saved.items()}
        live.clear()
        live |= items
    else:
        return saved
    return live
