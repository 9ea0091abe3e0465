"""The database's clock, in UTC at the start of the statement. All job times come from it.

Not CURRENT_TIMESTAMP: PostgreSQL's is the start of the transaction, and MySQL's is in the session's
time zone.

On PostgreSQL, these expressions avoid what Citus refuses in an UPDATE: the clock inside CASE or
COALESCE, and arithmetic on a column that could depend on the session's time zone.
"""

from __future__ import annotations

import time
from datetime import timedelta
from functools import partial
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import DurationField, Expression, F, FloatField, Func, Q, Value
from django.db.models.functions import Coalesce, Greatest, Least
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
        # Converting to UTC and back would slow down filters, which compute this for every row.
        if self.contains_column_references:
            template = _add_in_utc(
                "STATEMENT_TIMESTAMP()", "(%(expressions)s) * INTERVAL '1 second'"
            )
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


class Shifted(Func):
    """The time in a column, moved by a duration."""

    template = "%(expressions)s"

    def __init__(self, column: str, by: timedelta) -> None:
        super().__init__(F(column) + by, output_field=UTCDateTimeField())

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Compiled:
        [total] = self.get_source_expressions()
        (column, _), (by, params) = map(compiler.compile, total.get_source_expressions())
        return f"({_add_in_utc(column, by)})", params


class TimeOr(Coalesce):
    """The time in a column, or `default` if the column is NULL."""

    def __init__(self, column: str, default: Expression) -> None:
        super().__init__(column, default, output_field=UTCDateTimeField())

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Compiled:
        # Here, both functions ignore NULL. GREATEST keeps a time that is later than the default.
        column, default = self.get_source_expressions()
        sql, params = compiler.compile(Greatest(column, Least(column, default)))
        return sql, params


class BroughtForward(Func):
    """The time in a column, or the current time in the rows that match `where`.

    `where` must match only rows in which the column is in the future.
    """

    template = "CASE WHEN {condition} THEN {now} ELSE {column} END"

    def __init__(self, column: str, *, where: Q) -> None:
        super().__init__(where, Now(), column, output_field=UTCDateTimeField())

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any) -> Compiled:  # type: ignore[override]
        parts = map(compiler.compile, self.get_source_expressions())
        (condition, params), (now, _), (column, _) = parts
        template = context.get("template", self.template)
        return template.format(condition=condition, now=now, column=column), params

    def as_postgresql(
        self, compiler: Any, connection: BaseDatabaseWrapper, **context: Any
    ) -> Compiled:
        # The interval is zero if the condition holds. Otherwise it is NULL, which LEAST ignores.
        interval = "NULLIF(({condition})::integer, 0) * INTERVAL '0 seconds'"
        template = "LEAST({column}, " + _add_in_utc("{now}", interval) + ")"
        return self.as_sql(compiler, connection, template=template)


def _add_in_utc(instant: str, interval: str) -> str:
    """Return PostgreSQL's SQL for a sum that is immutable, unlike `timestamptz + interval`."""
    return f"({instant} AT TIME ZONE 'UTC' + {interval}) AT TIME ZONE 'UTC'"
