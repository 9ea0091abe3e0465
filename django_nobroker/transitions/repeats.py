"""Retries work that conflicted with another transaction."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from typing import TypeVar

from django.db import Error, connections

from .. import sql
from ..clock import monotonic

Result = TypeVar("Result")


def repeated(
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
