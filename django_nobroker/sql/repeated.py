"""Precompiled queries for workers' polls. Compiling them takes longer than running them."""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db import connections
from django.db.models import QuerySet

from ..fields import BytewiseMixin


class Repeated(NamedTuple):
    """The SQL of a query for one column."""

    alias: str
    sql: str
    params: tuple[Any, ...]

    @classmethod
    def of(cls, rows: QuerySet[Any, Any]) -> Repeated:
        """Compile a query. It must not contain changing values, such as Python's current time."""
        sql, params = rows.query.get_compiler(using=rows.db).as_sql()
        return cls(rows.db, sql, tuple(params))

    def texts(self) -> list[str]:
        """Run the query, and return its values as strings."""
        return [BytewiseMixin.from_raw(value) or "" for value in self.column()]

    def column(self) -> list[Any]:
        """Run the query, and return its values unconverted."""
        with connections[self.alias].cursor() as cursor:
            cursor.execute(self.sql, self.params)
            return [value for (value,) in cursor.fetchall()]
