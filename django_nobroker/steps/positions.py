"""Pages through any iterable by position.

The cursor counts items, not chunks, so the chunk size may change between attempts. A checksum of
the keys of all items before it makes a changed input fail instead of skipping or repeating items.
"""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
    Set,
    Sized,
)
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from itertools import chain, islice
from numbers import Number
from types import FunctionType, MethodType, NoneType
from typing import Any
from uuid import UUID

from asgiref.sync import async_to_sync
from django.db.models import Model

from ..exceptions import QueueError
from ..interrupts import interruptible
from ..models import Step

# Takes the place of the model label in the cursor of an iterable.
LABEL = "items"
# Items read at once while skipping to the cursor.
SKIP = 1000
_IDS = ("pk", "id")
# The types that are their own key.
_PLAIN = (str, bytes, Number, UUID, date, time, timedelta, Enum, NoneType)


class Positions:
    """The pages of an iterable, which is read once. A cursor is JSON text; None is the start.

    Raises QueueError for anything that has no repeatable order.
    """

    # A generator may be slow, or read from a database cursor that a commit would close.
    reads_in_transaction = False

    def __init__(self, items: Any) -> None:
        kind = type(items).__name__
        if isinstance(items, str | bytes) or not isinstance(items, Iterable | AsyncIterable):
            raise QueueError(f"each() takes a queryset or an iterable of items, not {kind}.")
        if isinstance(items, set | frozenset):
            raise QueueError(
                f"each() cannot resume a {kind}, because its order differs between processes. "
                "Pass sorted(items)."
            )
        self.is_async = not isinstance(items, Iterable)
        self._count = len(items) if isinstance(items, Sized) else None
        self._items: Any = iter(items) if isinstance(items, Iterable) else aiter(items)
        self._position = self._crc = 0

    def count(self) -> int | None:
        """Return the number of items, if the iterable knows it."""
        return self._count

    def advance(self, step: Step, size: int) -> list[Any]:
        """Return the next items, and move the step's cursor, which is None after the last page."""
        if step.value is not None and not self._position:
            self._skip_to(step.value, step.checksum or "")
        items = self._take(size)
        step.value, step.checksum = None, self._checksum
        if len(items) == size:
            # The third value is only read if the checksum is of another position.
            step.value = json.dumps([LABEL, self._position, None])
        return items

    @property
    def _checksum(self) -> str:
        return f"{self._position}:{self._crc}"

    def abandon(self) -> None:
        """Close a generator now: the collector might close its database cursor in another job."""
        if isinstance(self._items, Generator):
            self._items.close()

    def _skip_to(self, cursor: str, checksum: str) -> None:
        label, position, last = json.loads(cursor)
        items: list[Any] = []
        while label == LABEL and self._position < position:
            if not (items := self._take(min(position - self._position, SKIP))):
                break
        # Releases up to 0.4 moved the cursor without updating the checksum.
        if checksum.startswith(f"{position}:"):
            is_same = checksum == self._checksum
        else:
            is_same = self._position == position and _last_checksum(items[-1]) == last
        if not is_same:
            raise QueueError(
                "each() cannot resume, because the items that it has already processed have "
                "changed or moved. Restore them, or restart the job from the beginning."
            )

    def _take(self, count: int) -> list[Any]:
        take = async_to_sync(_atake) if self.is_async else _take
        return take(self._items, count, self._count_item)

    def _count_item(self, item: Any) -> Any:
        # At once, because a generator may clear or reuse an item when it goes on.
        self._position += 1
        self._crc = zlib.crc32(ascii(_key(item)).encode(), self._crc)
        return item


def _take(items: Iterator[Any], count: int, note: Callable[[Any], Any]) -> list[Any]:
    # No frame of ours may lie between this call and the iterator, or no time limit could stop it.
    return interruptible(partial(list, map(note, islice(items, count))))


async def _atake(items: AsyncIterator[Any], count: int, note: Callable[[Any], Any]) -> list[Any]:
    taken = []
    async for item in items:
        taken.append(note(item))
        if len(taken) == count:
            break
    return taken


def _key(item: Any, depth: int = 3) -> str | None:
    """Return what identifies an item in any process: its `pk` or `id`, or else its first value.

    The other values are left out, because the loop itself may have changed them at their source.
    """
    if isinstance(item, os.PathLike):
        return os.fsdecode(item)
    if isinstance(item, _PLAIN):
        return ascii(item) if isinstance(item, bytes) else str(item)
    if isinstance(item, type | FunctionType | MethodType):
        return f"{item.__module__}.{item.__qualname__}"
    if not depth:
        return None
    if isinstance(item, Set):
        return str(sorted(_key(one, depth - 1) or "" for one in item))
    for value in _values(item):
        if (key := _key(value, depth - 1)) is not None:
            return key
    # An empty row, or an object of an extension module. An address differs between processes.
    return None if " at 0x" in (text := repr(item)) else text


def _values(item: Any) -> Iterable[Any]:
    """Return the values of a row or an object, those that identify it first."""
    if isinstance(item, Mapping):
        return chain((item[name] for name in _IDS if name in item), item.values())
    if hasattr(type(item), "itertext"):  # An XML element.
        return chain(
            filter(None, [item.get("id")]), filter(str.strip, item.itertext()), item.items()
        )
    ids = (getattr(item, name) for name in _IDS if hasattr(item, name))
    return chain(ids, item if isinstance(item, Sequence) else _attributes(item).values())


def _attributes(item: Any) -> dict[str, Any]:
    state: Any = object.__getstate__(item)
    parts = state if isinstance(state, tuple) else [state]
    named = {name: value for part in parts for name, value in (part or {}).items()}
    # Private attributes last: they tend to be clients and caches that all items share.
    return dict(sorted(named.items(), key=lambda pair: pair[0].startswith("_")))


def _last_checksum(item: Any) -> int | None:
    """Return the number in a cursor by which releases up to 0.4 checked its last item."""
    if isinstance(item, Model):
        item = str(item.pk)
    elif isinstance(item, dict | list | tuple):
        item = next(iter(item.values() if isinstance(item, dict) else item), None)
    return zlib.crc32(ascii(item).encode()) if type(item) in (str, int) else None
