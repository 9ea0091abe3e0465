"""The base class of the app's migrations: an interrupted migration can be run again.

Migrations import this module, so its path must stay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import DatabaseError, migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.state import ProjectState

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
    with schema_editor.connection.execute_wrapper(_skip_if_applied):
        yield
        # Django would run these later, outside the wrapper. It would also record the migration
        # only after the commit, so an interruption could leave it applied but not recorded.
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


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
