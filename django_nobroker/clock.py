"""The database's clock, in UTC at the start of the statement. All job times come from it.

Not CURRENT_TIMESTAMP: PostgreSQL's is the start of the transaction, and MySQL's is in the session's
time zone. Migrations import Now for db_default, so its path must stay.
"""

from __future__ import annotations

import time
from datetime import timedelta
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DurationField, Expression, FloatField, Func, Value
from django.db.models.functions import Now as DjangoNow

from .fields import UTCDateTimeField

Compiled = tuple[str, Any]

# The process's own clock, for waits. It is wrapped so that time-freezing test tools don't patch it,
# which would stop workers.
monotonic = partial(time.monotonic)


class Now(Func):
    """The current time."""

    template = "CURRENT_TIMESTAMP"
    allowed_default = True
    arity = 0

    def __init__(self, **extra: Any) -> None:
        super().__init__(output_field=UTCDateTimeField(), **extra)

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Compiled:
        return self.as_sql(compiler, connection, template="STATEMENT_TIMESTAMP()", **context)

    def as_mysql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:
        return self.as_sql(compiler, connection, template="UTC_TIMESTAMP(6)", **context)

    def as_sqlite(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:
        # As Django's own Now, but in the parentheses that SQLite requires around a default.
        return self.as_sql(
            compiler,
            connection,
            template="STRFTIME('%%%%Y-%%%%m-%%%%d %%%%H:%%%%M:%%%%f', 'NOW')",
            **context,
        )

    def as_oracle(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:
        return self.as_sql(
            compiler, connection, template="SYS_EXTRACT_UTC(SYSTIMESTAMP)", **context
        )


class Ahead(Func):
    """The time `seconds` from now, or before now if negative."""

    arity = 1

    def __init__(self, seconds: Any, **extra: Any) -> None:
        if not hasattr(seconds, "resolve_expression"):
            seconds = Value(float(seconds), output_field=FloatField())
        super().__init__(seconds, output_field=UTCDateTimeField(), **extra)

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:  # type: ignore[override]
        """Compile for other databases, by Django's interval arithmetic."""
        if not context.get("template"):
            seconds = self.get_source_expressions()[0]
            if not isinstance(seconds, Value):
                raise NotImplementedError("On this database, seconds must be a Value().")
            ahead: Expression = DjangoNow() + Value(
                timedelta(seconds=seconds.value), output_field=DurationField()
            )
            sql, params = compiler.compile(ahead.resolve_expression(compiler.query))
            return sql, params
        return super().as_sql(compiler, connection, **context)

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Compiled:
        template = "STATEMENT_TIMESTAMP() + (%(expressions)s) * INTERVAL '1 second'"
        return self.as_sql(compiler, connection, template=f"({template})", **context)

    def as_mysql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:
        template = "(UTC_TIMESTAMP(6) + INTERVAL ROUND((%(expressions)s) * 1000000) MICROSECOND)"
        return self.as_sql(compiler, connection, template=template, **context)

    def as_sqlite(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:
        # PRINTF, since a small number becomes the text 1e-05, which SQLite does not accept.
        template = (
            "STRFTIME('%%%%Y-%%%%m-%%%%d %%%%H:%%%%M:%%%%f', 'NOW',"
            " PRINTF('%%%%+.3f seconds', %(expressions)s))"
        )
        return self.as_sql(compiler, connection, template=template, **context)
