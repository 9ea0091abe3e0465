"""Retries work that conflicted with another transaction."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from typing import Any, TypeVar

from django.db import Error, OperationalError, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import sql
from ..db.clock import monotonic
from ..exceptions import QueueError

Result = TypeVar("Result")


def retry_on_conflict(
    alias: str, work: Callable[[], Result], *, tries: int = 10, seconds: float = math.inf
) -> Result:
    """Return `work()`, retried after a deadlock or a serialization failure for up to `seconds`.

    Nothing is retried inside the caller's transaction: only the caller can repeat that.
    """
    connection, until = connections[alias], monotonic() + seconds
    for attempt in range(1, 1 if connection.in_atomic_block else tries):
        try:
            return work()
        except Error as error:
            dialect = sql.dialect(connection)
            is_final = not dialect.is_conflict(error) or monotonic() > until
            if is_final or dialect.is_held_by_cursor(connection):
                raise
        time.sleep(random.random() * 0.1 * attempt / tries)
    return work()


def despite_cursor(
    write: Callable[..., Result], connection: BaseDatabaseWrapper, *args: Any
) -> Result:
    """Return `write(connection, *args)`, on a new session if a loop over iterator() prevents it."""
    try:
        return write(connection, *args)
    except (OperationalError, QueueError):
        # The QueueError may be about a parent that is newer than the loop's snapshot.
        if not sql.dialect(connection).is_held_by_cursor(connection):
            raise
    with sql.on_new_session(connection):
        return write(connection, *args)
