"""Tracks the cursors that keep a job's session from being lent to another job."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import ref


class OpenCursors:
    """The driver's cursors of one connection. Any thread may call `any_open`."""

    def __init__(self) -> None:
        self._references: list[Callable[[], Any]] = []

    def add(self, cursor: Any, *, is_named: bool) -> None:
        """Track a new cursor."""
        # A named cursor lives on the server, so it counts even if the job has dropped it.
        reference = (lambda: cursor) if is_named else ref(cursor)
        still_open = [older for older in self._references if _is_open(older())]
        self._references = [*still_open, reference]

    def remove(self, cursor: Any) -> None:
        """Forget a closed cursor. Those of some drivers don't show that they are closed."""
        self._references = [older for older in self._references if older() is not cursor]

    def any_open(self) -> bool:
        """Return whether a cursor is neither closed nor dropped."""
        return any(_is_open(reference()) for reference in self._references)

    def clear(self) -> None:
        """Forget the cursors, because their session is gone."""
        self._references = []


def _is_open(cursor: Any) -> bool:
    if cursor is None or getattr(cursor, "closed", False):
        return False
    # MySQL's drivers have no `closed`, and forget the connection instead.
    return getattr(cursor, "connection", cursor) is not None


class Iterators:
    """The cursors of one connection's unfinished loops over iterator().

    A failed job's traceback can keep such a loop alive, so that it is garbage collected during a
    later job. Closing its cursor then would abort that job's transaction. So the worker closes it
    when the job ends, and any later close() does nothing.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        # The function that closes each cursor, and whether the cursor began in a transaction.
        self._closers: dict[Callable[[], None], bool] = {}
        self._django_chunked_cursor = connection.chunked_cursor
        connection.chunked_cursor = self.chunked_cursor

    def chunked_cursor(self) -> Any:
        """Return a cursor for iterator()."""
        wrapper = self._django_chunked_cursor()
        close = partial(wrapper.close)
        self._closers[close] = not self._connection.autocommit
        wrapper.close = partial(self._close_once, close)
        return wrapper

    def any_open(self) -> bool:
        """Return whether a loop is unfinished."""
        return bool(self._closers)

    def close(self, *, may_go_on: bool = False) -> None:
        """Close the cursors.

        `may_go_on` means that the job may still be running, and may continue its loops. Then only
        the cursors that were opened in a transaction are closed.
        """
        for close, was_in_transaction in self._closers.copy().items():
            if was_in_transaction or not may_go_on:
                self._close_once(close)

    def _close_once(self, close: Callable[[], None]) -> None:
        if self._closers.pop(close, None) is not None:
            close()
