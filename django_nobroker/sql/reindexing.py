"""Rebuilds the indexes of a PostgreSQL table, which VACUUM never shrinks.

No statement here blocks reads or writes. A rebuild that fails leaves an invalid index, which every
write would keep updating. It is dropped at once, or by the next run if this process is killed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.db import DatabaseError, OperationalError, ProgrammingError
from django.db.backends.base.base import BaseDatabaseWrapper

from ..db.clock import monotonic
from .poolers import has_pooler
from .session_values import asked

logger = logging.getLogger("django_nobroker")

# Seconds to wait for open transactions, before giving up on the rebuild.
TRANSACTION_WAIT = 10.0
# A drop may deadlock with the rebuild of another process.
DROP_TRIES = 3

IS_OWNER = "SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = %s::regclass"
INDEXES = "SELECT indexrelid::regclass::text FROM pg_index WHERE indrelid = %s::regclass"
VALID = f"{INDEXES} AND indisvalid ORDER BY 1"
LEFT_OVER = f"{INDEXES} AND NOT indisvalid AND indexrelid::regclass::text ~ '_cc(new|old)[0-9]*$'"
# The transactions that would block a rebuild: those with a snapshot, or a lock on the table. The
# query needs no privileges. The test of usesysid skips autovacuum, which PostgreSQL cancels when it
# blocks a rebuild.
TRANSACTIONS = """SELECT virtualtransaction FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE datname = current_database() AND pid <> pg_backend_pid() AND usesysid IS NOT NULL
  AND (backend_xmin IS NOT NULL OR relation = %s::regclass)"""


def rebuild_indexes(connection: BaseDatabaseWrapper, table: str) -> None:
    """Rebuild a table's indexes, or log why not. Call it outside a transaction."""
    try:
        if not asked(connection, IS_OWNER, [table]):
            reason = "this role doesn't own the table"
        elif not _wait_for_transactions(connection, table):
            reason = (
                f"a transaction has been open for over {TRANSACTION_WAIT:g} s, and may also keep "
                "deleted rows on disk. Run compact again when it has ended"
            )
        else:
            _rebuild(connection, table)
            return
    except (OperationalError, ProgrammingError) as error:
        # A timeout, a deadlock, a full disk, or no access to pg_stat_activity.
        reason = str(error).partition("\n")[0]
    logger.warning("The indexes of %s were not all rebuilt: %s.", table, reason)


def _wait_for_transactions(connection: BaseDatabaseWrapper, table: str) -> bool:
    """Return whether the open transactions end in time. A rebuild would wait out even a dump."""
    until = monotonic() + TRANSACTION_WAIT
    older = set(_column(connection, TRANSACTIONS, table))
    while older and monotonic() < until:
        time.sleep(0.05)
        older.intersection_update(_column(connection, TRANSACTIONS, table))
    return not older


def _rebuild(connection: BaseDatabaseWrapper, table: str) -> None:
    _drop_leftovers(connection, table)
    try:
        # REINDEX TABLE would include the TOAST index, whose leftovers only a superuser can drop.
        for index in _column(connection, VALID, table):
            with connection.cursor() as cursor:
                cursor.execute(f"REINDEX INDEX CONCURRENTLY {index}")
    except BaseException:
        with suppress(DatabaseError):
            _drop_leftovers(connection, table)
        raise


def _drop_leftovers(connection: BaseDatabaseWrapper, table: str) -> None:
    for index in _column(connection, LEFT_OVER, table):
        with _no_timeouts(connection), connection.cursor() as cursor:
            for _ in range(DROP_TRIES):
                with suppress(OperationalError):
                    cursor.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {index}")
                    break


@contextmanager
def _no_timeouts(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Lift the session's timeouts: one that has ended a rebuild would end the drop too."""
    # A pooler may hand the session to another client.
    names = () if has_pooler(connection) else ("lock_timeout", "statement_timeout")
    usual = {name: asked(connection, f"SHOW {name}") for name in names}
    try:
        for name in usual:
            asked(connection, "SELECT set_config(%s, '0', false)", [name])
        yield
    finally:
        for name, value in usual.items():
            asked(connection, "SELECT set_config(%s, %s, false)", [name, value])


def _column(connection: BaseDatabaseWrapper, query: str, table: str) -> list[Any]:
    with connection.cursor() as cursor:
        cursor.execute(query, [table])
        return [value for (value,) in cursor.fetchall()]
