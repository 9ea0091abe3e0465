"""The named locks of MySQL and MariaDB, which let one session at a time write a `job_id`.

They belong to the session, not to its transaction, so each is released when its block ends.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from .session_values import asked

# The errors with which Percona and MariaDB clusters refuse GET_LOCK.
NO_LOCKS = {1105, 1235}
# Seconds to wait for another connection that inserts the same key, before inserting anyway.
KEY_LOCK_TIMEOUT = 10


def key_lock(connection: BaseDatabaseWrapper, queue: str, key: str) -> AbstractContextManager[bool]:
    """Let only one connection at a time insert a key, or wait for its row.

    If two insert a key just as it is deleted, each gets a gap lock and waits for the other's. That
    deadlock would roll back the caller's transaction.
    """
    return key_locks(connection, queue, [key], KEY_LOCK_TIMEOUT)


@contextmanager
def key_locks(
    connection: BaseDatabaseWrapper, queue: str, keys: Sequence[str], seconds: float
) -> Iterator[bool]:
    """Hold the locks of these keys. Yield False if another session kept one for `seconds`."""
    texts = [f"{connection.settings_dict['NAME']}.{queue}.{key}" for key in keys]
    locks = [f"nobroker.{hashlib.sha256(text.encode()).hexdigest()[:40]}" for text in texts]
    each = " AND ".join([f"GET_LOCK(%s, {seconds:f})"] * len(locks))
    try:
        are_free = bool(asked(connection, f"SELECT {each}", locks))
    except Error as error:
        if error.args[0] not in NO_LOCKS:
            raise
        are_free = True
    session = connection.connection
    try:
        yield are_free
    finally:
        # A closed session has released its locks, and its error must not hide the first.
        if connection.connection is session:
            with suppress(Exception):
                asked(connection, f"SELECT {', '.join(['RELEASE_LOCK(%s)'] * len(locks))}", locks)
