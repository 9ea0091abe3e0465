"""Fields that behave alike on every database: times in UTC, and text compared byte for byte.

SQLite compares times as text, and may store the same time with no, three or six decimals. The
lookups <, <=, > and >= therefore format their bound to sort before, or after, all those forms.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from django.conf import settings
from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import lookups
from django.db.models.expressions import RawSQL
from django.utils import timezone

from ..compat import DeferredAttribute, ModelState
from .constraints import ValidTime

T = TypeVar("T")

if TYPE_CHECKING:
    # Annotates a field with the type of its values, which pyright cannot infer.
    Column = models.Field[Any, T]
    DateTimeField = models.DateTimeField[Any, Any]
    CharField = models.CharField[Any, Any]
    TextField = models.TextField[Any, Any]
else:
    from django.db.models import CharField, DateTimeField, TextField

    # Field takes no type arguments at run time, where get_type_hints() evaluates annotations.
    Column = Annotated[T, models.Field]

# Collations that compare and sort by bytes: keys that differ in case, accents or trailing spaces
# are different keys. They also allow four-byte UTF-8, whatever the character set of the database.
# SQLite compares bytes by default.
BYTEWISE = {
    "PostgreSQL": "C",
    "MariaDB": "utf8mb4_nopad_bin",
    "MySQL": "utf8mb4_0900_bin",
}


# The key in an instance's __dict__ that holds the columns not converted yet.
LATE = "_late"
# The key for the alias of the database that the instance was read from.
FROM = "_from"


class _Bound:
    """A lookup whose parameter sorts before every form of the same time, or after."""

    sorts_after: bool

    def as_sqlite(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        """Format the parameter accordingly, unless the column is compared with an expression."""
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
    """The `gt` lookup: later than every form of the time."""

    sorts_after = True


class NotEarlier(_Bound, lookups.GreaterThanOrEqual):
    """The `gte` lookup: from the lowest form of the time on."""

    sorts_after = False


class Earlier(_Bound, lookups.LessThan):
    """The `lt` lookup: earlier than every form of the time."""

    sorts_after = False


class NotLater(_Bound, lookups.LessThanOrEqual):
    """The `lte` lookup: up to the highest form of the time."""

    sorts_after = True


TIMES = (Later, NotEarlier, Earlier, NotLater)


class LateState:
    """Creates the `_state` of an instance at its first use.

    For instances created without Model.__init__, which would do it.
    """

    def __get__(self, instance: Any, cls: Any = None) -> Any:
        if instance is None:
            return self
        state = instance.__dict__["_state"] = ModelState()
        state.adding = False
        state.db = instance.__dict__[FROM]
        return state


class ReadLate(DeferredAttribute):
    """A column that may be kept as the driver returned it, and converted when it is first read.

    A worker leases thousands of jobs and reads few of their columns. The row is kept under LATE,
    with a mapping of column names to positions.
    """

    def __get__(self, instance: Any, cls: Any = None) -> Any:
        if instance is None:
            return self
        values = instance.__dict__
        name = self.field.attname
        # Once it was read or set, Python finds it in __dict__ without this descriptor.
        if name not in values and (late := values.get(LATE)) is not None and name in late[0]:
            places, row = late
            field: Any = self.field
            value = values[name] = field.from_raw(row[places[name]])
            return value
        return super().__get__(instance, cls)


class UTCDateTimeField(DateTimeField):
    """A time that is always aware and in UTC in Python, whatever USE_TZ and TIME_ZONE are.

    A naive datetime is taken to be in the default time zone when it is written, as in Django.
    """

    is_text = False
    descriptor_class = ReadLate

    @staticmethod
    def from_raw(value: Any) -> datetime | None:
        """Return the time for a driver's value, which is in UTC and without a zone."""
        if value is None:
            return None
        instant = value if isinstance(value, datetime) else datetime.fromisoformat(str(value))
        return instant.replace(tzinfo=UTC)

    def from_db_value(
        self, value: Any, expression: Any, connection: BaseDatabaseWrapper
    ) -> datetime | None:
        if isinstance(value, datetime) and value.tzinfo is UTC:
            return value
        is_instant = connection.features.supports_timezones and isinstance(value, datetime)
        if is_instant and timezone.is_aware(value):
            instant: datetime = value.astimezone(UTC)
            return instant
        # The value is stored in UTC without a zone, so ignore any zone that the backend added.
        return self.from_raw(value)

    def get_prep_value(self, value: Any) -> Any:
        value = self.to_python(value)
        if isinstance(value, datetime):
            if timezone.is_naive(value):
                value = timezone.make_aware(value, timezone.get_default_timezone())
            value = value.astimezone(UTC)
        return value

    def get_db_prep_value(
        self, value: Any, connection: BaseDatabaseWrapper, prepared: bool = False
    ) -> Any:
        if not prepared:
            value = self.get_prep_value(value)
        if not isinstance(value, datetime):
            return value
        if connection.features.supports_timezones:
            return value
        return connection.ops.adapt_datetimefield_value(value.replace(tzinfo=None))

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        # Without USE_TZ the driver returns local time, in which one hour a year is ambiguous.
        is_local = compiler.connection.features.supports_timezones and not settings.USE_TZ
        # A subquery's value goes to the outer query, not to the driver.
        if is_local and not compiler.query.subquery:
            sql = f"({sql} AT TIME ZONE 'UTC')"
        return sql, params


for _lookup in TIMES:
    UTCDateTimeField.register_lookup(_lookup)


class UncheckedTimeField(UTCDateTimeField):
    """A time in a column without a constraint: an invalid value reads as None.

    For columns added to a large table. A constraint would make the database read or copy all of it,
    and enqueueing would wait.
    """

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        # Validate in SQL, because a driver fails the whole result if it cannot convert one value.
        # The condition repeats the column, so expressions with parameters are skipped.
        if not params and not compiler.query.subquery:
            sql = self.null_if_invalid(compiler, sql)
        return super().select_format(compiler, sql, params)

    @staticmethod
    def null_if_invalid(compiler: Any, sql: str) -> str:
        """Return SQL for the value of a column, or NULL if that is not a valid time."""
        valid, _ = compiler.compile(ValidTime(RawSQL(sql, ())))
        return f"CASE WHEN {valid} THEN {sql} END"


def seconds_between(instance: models.Model, first: str, second: str) -> float:
    """Return the seconds between two times of an instance, 0 if either is missing.

    The driver's values are subtracted directly if neither was read or set: making them aware would
    take longer than everything else that a worker reads of a job.
    """
    values = instance.__dict__
    places, row = values.get(LATE, ({}, ()))
    if first in places and second in places and not (first in values or second in values):
        began, ended = row[places[first]], row[places[second]]
        if isinstance(began, str) and isinstance(ended, str):
            began, ended = datetime.fromisoformat(began), datetime.fromisoformat(ended)
        if isinstance(began, datetime) and isinstance(ended, datetime):
            return (ended - began).total_seconds()
    began, ended = getattr(instance, first), getattr(instance, second)
    return 0.0 if began is None or ended is None else (ended - began).total_seconds()


class BytewiseMixin:
    """Compares and sorts by bytes on every database, and reads any row.

    SQLite stores invalid UTF-8 in text columns, and its driver then fails the whole result: one
    such row would break every list. So the column is selected as bytes there.
    """

    is_text = True
    descriptor_class: Any = ReadLate

    def db_parameters(self, connection: BaseDatabaseWrapper) -> dict[str, Any]:
        parameters: dict[str, Any] = super().db_parameters(connection)  # type: ignore[misc]
        parameters["collation"] = BYTEWISE.get(connection.display_name)
        return parameters

    def select_format(self, compiler: Any, sql: str, params: Any) -> tuple[str, Any]:
        # A subquery is compared with text, which never equals bytes.
        if compiler.connection.display_name == "SQLite" and not compiler.query.subquery:
            sql = f"CAST({sql} AS BLOB)"
        return sql, params

    @staticmethod
    def from_raw(value: Any) -> str | None:
        """Return the text for a driver's value, with invalid UTF-8 escaped."""
        if isinstance(value, bytes):
            return value.decode(errors="backslashreplace")
        return value if value is None else str(value)

    def from_db_value(
        self, value: Any, expression: Any, connection: BaseDatabaseWrapper
    ) -> str | None:
        return self.from_raw(value)


class KeyField(BytewiseMixin, CharField):
    """A short text that is compared byte for byte."""


class AsciiField(KeyField):
    """A short ASCII text.

    It takes one byte per character, because MySQL's older row formats leave little room in a job's
    row.
    """

    def db_parameters(self, connection: BaseDatabaseWrapper) -> dict[str, Any]:
        parameters = super().db_parameters(connection)
        if connection.vendor == "mysql":
            parameters["collation"] = "ascii_bin"
        return parameters


class RawTextField(BytewiseMixin, TextField):
    """A text of any length, kept as it is."""
