"""Pages through any iterable by position.

The cursor counts items, not chunks, so the chunk size may change between attempts. It also has a
checksum of the last item, so that a changed input fails instead of skipping or repeating items.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Generator, Iterable, Iterator, Sized
from functools import partial
from itertools import islice
from typing import Any

from asgiref.sync import async_to_sync
from django.db.models import Model

from ..exceptions import QueueError
from ..interrupts import interruptible

# Takes the place of the model label in the cursor of an iterable.
LABEL = "items"
# Items read at once while skipping to the cursor.
SKIP = 1000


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
        self._position = 0

    def count(self) -> int | None:
        """Return the number of items, if the iterable knows it."""
        return self._count

    def page(self, cursor: str | None, size: int) -> tuple[list[Any], str | None]:
        """Return the next items and the cursor after them, which is None after the last page."""
        if cursor is not None and not self._position:
            self._skip_to(cursor)
        items = self._take(size)
        if len(items) < size:
            return items, None
        return items, json.dumps([LABEL, self._position, _checksum(items[-1])])

    def abandon(self) -> None:
        """Close a generator now: the collector might close its database cursor in another job."""
        if isinstance(self._items, Generator):
            self._items.close()

    def _skip_to(self, cursor: str) -> None:
        label, position, checksum = json.loads(cursor)
        items: list[Any] = []
        while label == LABEL and self._position < position:
            if not (items := self._take(min(position - self._position, SKIP))):
                break
        if not items or _checksum(items[-1]) != checksum:
            raise QueueError(
                "each() cannot resume, because the items that it has already processed have "
                "changed or moved. Restore them, or restart the job from the beginning."
            )

    def _take(self, count: int) -> list[Any]:
        take = async_to_sync(_atake) if self.is_async else _take
        items = take(self._items, count)
        self._position += len(items)
        return items


def _take(items: Iterator[Any], count: int) -> list[Any]:
    # No frame of ours may lie between this call and the iterator, or no time limit could stop it.
    return interruptible(partial(list, islice(items, count)))


async def _atake(items: AsyncIterator[Any], count: int) -> list[Any]:
    taken = []
    async for item in items:
        taken.append(item)
        if len(taken) == count:
            break
    return taken


def _checksum(item: Any) -> int | None:
    """Return a number for an item's key: a model's primary key, or a row's first value.

    The other values are left out, because the loop itself may have changed them at their source.
    """
    if isinstance(item, Model):
        item = str(item.pk)
    elif isinstance(item, dict | list | tuple):
        item = next(iter(item.values() if isinstance(item, dict) else item), None)
    return zlib.crc32(ascii(item).encode()) if type(item) in (str, int) else None
