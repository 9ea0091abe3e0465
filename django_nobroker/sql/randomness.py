"""Random numbers for an UPDATE, in which Citus refuses PostgreSQL's RANDOM()."""

from __future__ import annotations

import secrets
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import FloatField, Func
from django.db.models.functions import Random


class RandomPerRow(Func):
    """A random number from 0 up to 1, drawn anew for each row and each statement."""

    def __init__(self) -> None:
        super().__init__("pk", output_field=FloatField())

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Any:  # type: ignore[override]
        return compiler.compile(Random())

    def as_postgresql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Any:
        # This takes 32 bits of the ID's hash, with a random seed.
        pk, _ = compiler.compile(*self.get_source_expressions())
        sql = f"((hashint8extended({pk}, %s) & {2**32 - 1})::double precision / {2**32})"
        return sql, (secrets.randbits(63),)
