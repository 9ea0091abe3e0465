"""The comparisons <, <=, > and >= of times, right on SQLite too, which compares them as text.

The same time may be stored with no fraction, three digits of it or six. So each bound takes the
form that sorts before all of them, or after.
"""

from __future__ import annotations

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import lookups


class _Bound:
    """A lookup whose parameter sorts before every form of the same time, or after."""

    sorts_after: bool

    def as_sqlite(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        """Give the parameter that form, unless the column is compared with an expression."""
        lookup: Any = self
        sql, params = lookup.as_sql(compiler, connection)
        if lookup.rhs_is_direct_value():
            *before, text = params
            params = [*before, self._form(text)]
        return sql, params

    def _form(self, text: str) -> str:
        second, _, fraction = text.partition(".")
        fraction = fraction.rstrip("0")
        if self.sorts_after:
            return f"{second}.{fraction:0<6}"
        return f"{second}.{fraction}" if fraction else second


class Later(_Bound, lookups.GreaterThan):
    """Above every form of the time."""

    sorts_after = True


class NotEarlier(_Bound, lookups.GreaterThanOrEqual):
    """From the first form of the time on."""

    sorts_after = False


class Earlier(_Bound, lookups.LessThan):
    """Below every form of the time."""

    sorts_after = False


class NotLater(_Bound, lookups.LessThanOrEqual):
    """Up to the last form of the time."""

    sorts_after = True


TIMES = (Later, NotEarlier, Earlier, NotLater)
