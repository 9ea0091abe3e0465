"""Lets work continue without a table that is locked, not migrated yet, or not accessible."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

from django.db import Error, connections, transaction
from django.db.models import Model

from . import dialect
from .codes import sqlstate


def is_inaccessible(error: Error) -> bool:
    """Return whether a table doesn't exist, or the user lacks a privilege on it."""
    code = sqlstate(error) or next(iter(error.args), None)
    # PostgreSQL's codes, MySQL's codes, and SQLite's message.
    return code in ("42P01", "42501", 1142, 1143, 1146) or str(code).startswith("no such table")


def savepoint_if_atomic(alias: str) -> AbstractContextManager[None]:
    """Return a block whose failure leaves the caller's transaction usable, if there is one."""
    return nullcontext() if connections[alias].get_autocommit() else transaction.atomic(using=alias)


def short_lock_waits(alias: str) -> AbstractContextManager[None]:
    """Return a block in which a worker waits at most about a second for a locked table.

    In the caller's transaction it does nothing, because the limit would outlast the block.
    """
    connection = connections[alias]
    if not connection.get_autocommit():
        return nullcontext()
    return dialect(connection).short_lock_waits(connection)


@contextmanager
def optional_table(alias: str) -> Iterator[None]:
    """Skip the rest of the block if its table is inaccessible, as it is before `migrate`."""
    try:
        with savepoint_if_atomic(alias):
            yield
    except Error as error:
        if not is_inaccessible(error):
            raise


def empty_tables(alias: str, models: Sequence[type[Model]]) -> Sequence[type[Model]]:
    """Return those of these models that have no rows; none if one of them is inaccessible."""
    connection = connections[alias]
    tables = [connection.ops.quote_name(model._meta.db_table) for model in models]
    has_rows = [True] * len(models)
    with optional_table(alias), connection.cursor() as cursor:
        cursor.execute("SELECT " + ", ".join(f"EXISTS (SELECT 1 FROM {one})" for one in tables))
        has_rows = cursor.fetchone()
    return [model for model, has in zip(models, has_rows, strict=True) if not has]
