"""Makes the threads of a worker take turns on SQLite, where only one connection can write.

Waiting for this lock is quicker than SQLite's busy handler, which sleeps and polls.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress

from django.db import connections

from .... import sql
from ...watchdog import waiting

_write_lock = threading.Lock()
# The id of the thread that holds the lock. Both that thread and one that finds it hanging may
# release the lock, and only one of them can remove the id from a set.
_writers: set[int] = set()


def write_lock(alias: str) -> AbstractContextManager[object]:
    """Return a write lock, or a no-op lock if the database allows concurrent writers."""
    return _write_alone() if sql.dialect(connections[alias]).has_single_writer else nullcontext()


@contextmanager
def _write_alone() -> Iterator[None]:
    thread = threading.get_ident()
    if thread in _writers:
        yield
        return
    # An atomic handler holds the lock for as long as it runs.
    with waiting():
        _write_lock.acquire()
    _writers.add(thread)
    try:
        yield
    finally:
        release_write_lock(thread)


def release_write_lock(thread: int) -> None:
    """Release the lock if this thread has it. Another thread may call this if that one hangs."""
    with suppress(KeyError):
        _writers.remove(thread)
        _write_lock.release()
