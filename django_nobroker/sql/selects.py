"""SELECTs whose conditions are written in SQL, for queries that are sent for every job.

The ORM takes longer to build such a query than the database takes to answer it. Columns are still
selected and converted by their fields. Workers prepare these queries, so each needs a condition or
an order that only one index has: see `preparing.fetch`.
"""

from __future__ import annotations

from collections.abc import Sequence, Sized
from functools import lru_cache
from typing import Any, TypeVar

from django.conf import settings
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model

from ..compat import ModelState
from ..db.fields import UTCDateTimeField
from .assignments import job_compiler
from .preparing import fetch

M = TypeVar("M", bound=Model)


def select(
    connection: BaseDatabaseWrapper,
    model: type[Model],
    names: tuple[str, ...],
    clauses: str,
    params: Sequence[Any] = (),
) -> list[Any]:
    """Return rows of these fields; booleans may be 0 or 1. `clauses` follows the table's name."""
    head, converted = _compile(connection.alias, model, names, settings.USE_TZ)
    rows = [*map(list, fetch(connection, head + clauses, params, prepare=True))]
    for index, field in converted:
        for row in rows:
            if (value := row[index]) is not None:
                row[index] = field.from_db_value(value, None, connection)
    return rows


def select_instances(
    connection: BaseDatabaseWrapper,
    model: type[M],
    names: tuple[str, ...],
    clauses: str,
    params: Sequence[Any] = (),
) -> list[M]:
    """Return instances as `only(*names)` would, but without calling Model.__init__()."""
    found = []
    for row in select(connection, model, names, clauses, params):
        instance, state = model.__new__(model), ModelState()
        state.adding, state.db = False, connection.alias
        instance.__dict__.update(zip(names, row, strict=True), _state=state)
        found.append(instance)
    return found


def placeholders(values: Sized) -> str:
    """Return the parameters for a list after IN."""
    return ", ".join(["%s"] * len(values)) or "NULL"


@lru_cache
def _compile(
    alias: str, model: type[Model], names: tuple[str, ...], use_tz: bool
) -> tuple[str, list[tuple[int, Any]]]:
    """Return the query up to its table, and the fields that convert their values, by position.

    `use_tz` is only part of the cache key: it decides how times are selected.
    """
    connection = connections[alias]
    compiler, quote = job_compiler(connection), connection.ops.quote_name
    parts, converted = [], []
    for index, name in enumerate(names):
        field: Any = model._meta.get_field(name)
        column = quote(field.column)
        parts.append(field.select_format(compiler, column, ())[0])
        # Anything else that is selected as it is needs no conversion.
        if isinstance(field, UTCDateTimeField) or parts[-1] != column:
            converted.append((index, field))
    return f"SELECT {', '.join(parts)} FROM {quote(model._meta.db_table)}", converted
