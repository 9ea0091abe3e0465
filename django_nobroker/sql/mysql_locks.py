"""The named locks of MySQL and MariaDB, which let one session at a time write a `job_id`.

They belong to the session, not to its transaction, so each is released when its block ends.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from .base import NewJobs
from .session_values import asked

# The errors with which Percona and MariaDB clusters refuse GET_LOCK.
NO_LOCKS = {1105, 1235}
# Seconds to wait for another connection that inserts the same key, before inserting anyway.
KEY_LOCK_TIMEOUT = 10
# Whether the holder of a lock has begun or ended a statement in the last N seconds.
HOLDER_IS_ACTIVE = (
    "SELECT 1 FROM information_schema.processlist WHERE id = IS_USED_LOCK(%s) AND time < %s"
)


def key_lock(connection: BaseDatabaseWrapper, new: NewJobs) -> AbstractContextManager[bool]:
    """Let only one connection at a time insert a key.

    If two insert a key just as it is deleted, each gets a gap lock and waits for the other's. That
    deadlock would roll back the caller's transaction.
    """
    name = f"{new.columns['queue']}.{new.columns['job_id']}"
    return named_locks(connection, [name], KEY_LOCK_TIMEOUT)


@contextmanager
def named_locks(
    connection: BaseDatabaseWrapper, names: Sequence[str], seconds: float
) -> Iterator[bool]:
    """Yield whether all locks are held: not if a holder is stuck, or GET_LOCK is missing."""
    texts = [f"{connection.settings_dict['NAME']}.{name}" for name in names]
    locks = [f"nobroker.{hashlib.sha256(text.encode()).hexdigest()[:40]}" for text in texts]
    each = " AND ".join([f"GET_LOCK(%s, {seconds:f})"] * len(locks))
    is_held = False
    try:
        while not (is_held := bool(asked(connection, f"SELECT {each}", locks))):
            if not seconds or not asked(connection, HOLDER_IS_ACTIVE, [locks[0], seconds / 2]):
                break
    except Error as error:
        if error.args[0] not in NO_LOCKS:
            raise
    session = connection.connection
    try:
        yield is_held
    finally:
        # A closed session has released its locks, and its error must not hide the first.
        if connection.connection is session:
            with suppress(Exception):
                asked(connection, f"SELECT {', '.join(['RELEASE_LOCK(%s)'] * len(locks))}", locks)
