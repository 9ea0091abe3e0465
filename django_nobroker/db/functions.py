"""Database functions that Django lacks."""

from __future__ import annotations

from typing import Any

from django.db.models import Func, IntegerField


class Size(Func):
    """The bytes of a text. PostgreSQL knows them without reading it, unlike its length."""

    function = "OCTET_LENGTH"
    output_field = IntegerField()

    def as_sqlite(self, compiler: Any, connection: Any, **extra: Any) -> Any:
        """Count characters, because OCTET_LENGTH needs SQLite 3.43."""
        return self.as_sql(compiler, connection, function="LENGTH", **extra)
