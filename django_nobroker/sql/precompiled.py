"""Precompiled queries for workers' polls. Compiling them takes longer than running them."""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db import connections
from django.db.models import QuerySet

from ..db.fields import BytewiseMixin, UTCDateTimeField
from .assignments import filled
from .preparing import fetch

_TIME = UTCDateTimeField()


class Precompiled(NamedTuple):
    """The SQL of a query."""

    alias: str
    sql: str
    params: tuple[Any, ...]
    # See `preparing.fetch`.
    prepare: bool = False

    @classmethod
    def of(cls, rows: QuerySet[Any, Any], *, prepare: bool = False) -> Precompiled:
        """Compile a query. It must not contain changing values, such as Python's current time."""
        sql, params = rows.query.get_compiler(using=rows.db).as_sql()
        return cls(rows.db, sql, tuple(params), prepare)

    def texts(self) -> list[str]:
        """Run the query, and return its values as strings."""
        return [BytewiseMixin.from_raw(value) or "" for value in self.column()]

    def times(self) -> list[Any]:
        """Run the query, and return the times in its first row; none if there is no row."""
        connection = connections[self.alias]
        first = next(iter(self.rows()), ())
        return [_TIME.from_db_value(value, None, connection) for value in first]

    def column(self) -> list[Any]:
        """Run the query, and return its values unconverted."""
        return [value for (value,) in self.rows()]

    def rows(self, **given: Any) -> Any:
        """Run the query with a value for each `GivenParameter`, and return its rows unconverted."""
        params = filled(self.params, given)
        return fetch(connections[self.alias], self.sql, params, prepare=self.prepare)
