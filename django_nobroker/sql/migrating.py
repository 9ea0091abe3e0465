"""Makes migrations repeatable and safe under load, and explains one that uses our tables too early.

Migrations import this module, so its path must stay.
"""

from __future__ import annotations

import logging
import pkgutil
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

from django.db import DatabaseError, OperationalError, connections, migrations, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import ProjectState

from .postgresql import LOCK_NOT_AVAILABLE, sqlstate
from .session_values import asked

logger = logging.getLogger("django_nobroker")

# Seconds that other queries may wait behind a request for a table's lock, and between two requests.
LOCK_WAIT = 0.25
LOCK_PAUSE = 1.0
# After this many failed requests, warn or make one that may wait for longer.
TRIES, LONG_LOCK_WAIT = 10, 10.0
# The other transactions that have a lock on a table.
_HOLDERS = """SELECT ARRAY(SELECT virtualtransaction FROM pg_locks
  WHERE relation = %s::regclass AND granted AND pid IS DISTINCT FROM pg_backend_pid()
  AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"""
# The statements that block writes to a table on PostgreSQL.
_BLOCKING = re.compile(
    r'(?:ALTER TABLE(?= \S+ (?:ADD|ALTER|DROP) )|CREATE (?:UNIQUE )?INDEX \S+ ON) "(nobroker_\w+)"'
)

# The errors with which MySQL and MariaDB refuse a change that has already been made.
_ALREADY_APPLIED = {
    "CREATE TABLE": {1050},
    "DROP TABLE": {1051},
    "CREATE INDEX": {1061},
    "DROP INDEX": {1091},
    "ALTER TABLE": {
        1060,  # The column exists.
        1061,  # The index or unique constraint exists.
        1091,  # The column, index or constraint is already gone.
        1826,  # MariaDB: the check constraint exists.
        3821,  # MySQL: the check constraint is already gone.
        3822,  # MySQL: the check constraint exists.
    },
}
_OUR_QUERY = re.compile(r"\s*(SELECT|INSERT|UPDATE|DELETE|WITH)\b.*?\bnobroker_", re.DOTALL)


class RepeatableMigration(migrations.Migration):
    """A migration that `migrate` can finish after an interruption at any statement.

    PostgreSQL and SQLite roll an interrupted migration back. MySQL commits each schema change, so
    there the next run skips the changes that have been made. The code of a RunPython or RunSQL
    operation must itself be safe to run twice.
    """

    def apply(
        self,
        project_state: ProjectState,
        schema_editor: BaseDatabaseSchemaEditor,
        collect_sql: bool = False,
    ) -> ProjectState:
        with _repeatable(schema_editor):
            return super().apply(project_state, schema_editor, collect_sql)

    def unapply(
        self,
        project_state: ProjectState,
        schema_editor: BaseDatabaseSchemaEditor,
        collect_sql: bool = False,
    ) -> ProjectState:
        with _repeatable(schema_editor):
            return super().unapply(project_state, schema_editor, collect_sql)


@contextmanager
def _repeatable(schema_editor: BaseDatabaseSchemaEditor) -> Iterator[None]:
    connection = schema_editor.connection
    lock_first = partial(_lock_first, [])
    with connection.execute_wrapper(lock_first), connection.execute_wrapper(_skip_if_applied):
        yield
        # Django would run these later, outside the wrapper. It would also record the migration
        # only after the commit, so an interruption could leave it applied but not recorded.
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


def _lock_first(
    locked: list[str],
    execute: Callable[..., Any],
    sql: str,
    params: Any,
    many: bool,
    context: dict[str, Any],
) -> Any:
    connection = context["connection"]
    is_lockable = connection.vendor == "postgresql" and connection.in_atomic_block
    blocking = _BLOCKING.match(sql) if is_lockable else None
    # A session with its own lock_timeout has chosen how long to wait, and to give up after that.
    # With one table locked, short requests for another would keep a deadlock from being detected.
    if blocking and not locked and asked(connection, "SHOW lock_timeout") == "0":
        locked.append(blocking[1])
        _lock(connection, blocking[1])
    return execute(sql, params, many, context)


def _lock(connection: Any, table: str) -> None:
    """Lock a PostgreSQL table by short requests, because all other queries queue behind one."""
    with connection.cursor() as cursor:
        # This blocks no reads or writes. Autovacuum gives way only to a request that waits longer.
        cursor.execute(f"LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE")
    while True:
        holders = set(asked(connection, _HOLDERS, [table]))
        if any(_try_lock(connection, table, LOCK_WAIT) for _ in range(TRIES)):
            return
        if holders.intersection(asked(connection, _HOLDERS, [table])):
            logger.warning(
                "The migration is waiting for open transactions that have used %s. End them, "
                "or run it with a lock_timeout, which blocks other queries for that long.",
                table,
            )
        # No transaction has lasted, but they overlap. Keep new ones out until the current ones end.
        elif _try_lock(connection, table, LONG_LOCK_WAIT):
            return


def _try_lock(connection: Any, table: str, seconds: float) -> bool:
    """Return whether the table was locked within this many seconds. If not, pause first."""
    try:
        with transaction.atomic(using=connection.alias), connection.cursor() as cursor:
            cursor.execute(f"SET LOCAL lock_timeout = '{seconds}s'")
            cursor.execute(f"LOCK TABLE {table}")
            cursor.execute("SET LOCAL lock_timeout = 0")
    except OperationalError as error:
        if sqlstate(error) != LOCK_NOT_AVAILABLE:
            raise
        time.sleep(LOCK_PAUSE)
        return False
    return True


def _skip_if_applied(
    execute: Callable[..., Any], sql: str, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    # The server's answer is used instead of introspection, because it may still be running the
    # statement of a client that was killed.
    try:
        return execute(sql, params, many, context)
    except DatabaseError as error:
        codes = _ALREADY_APPLIED.get(" ".join(sql.upper().split()[:2]), ())
        if context["connection"].vendor == "mysql" and error.args and error.args[0] in codes:
            return None
        raise


def watch_queries(*, using: str, **kwargs: Any) -> None:
    """Receive `pre_migrate`: make errors about our tables name the missing dependency."""
    unwatch_queries(using=using)
    # At the front, because `execute_wrapper()` removes the last one.
    connections[using].execute_wrappers.insert(0, _name_dependency)


def unwatch_queries(*, using: str, **kwargs: Any) -> None:
    """Receive `post_migrate`."""
    if _name_dependency in (wrappers := connections[using].execute_wrappers):
        wrappers.remove(_name_dependency)


def _name_dependency(execute: Callable[..., Any], sql: str, *args: Any) -> Any:
    try:
        return execute(sql, *args)
    except DatabaseError as error:
        if _is_missing_table_or_column(error) and _OUR_QUERY.match(str(sql)):
            modules = pkgutil.iter_modules(import_module("django_nobroker.migrations").__path__)
            latest = max(module.name for module in modules)
            advice = (
                "A migration uses the job tables before they are up to date. Add "
                f'("nobroker", "{latest}") to its dependencies.'
            )
            error.args = (*error.args[:-1], f"{error.args[-1]}. {advice}")
        raise


def _is_missing_table_or_column(error: DatabaseError) -> bool:
    return bool(error.args) and (
        sqlstate(error) in ("42P01", "42703")  # PostgreSQL
        or error.args[0] in (1146, 1054)  # MySQL
        or re.search("no such (table|column)|has no column", str(error)) is not None  # SQLite
    )
