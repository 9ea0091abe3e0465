"""Makes the databases follow Python's clock, for `Clock`.

A database's own clock can't be set, and much of the package's SQL is compiled only once. So each
statement gets Python's time as it is sent, in place of the SQL that reads the clock. Nothing that
outlasts the block, such as a cached statement or a column's default, may contain that time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial, partialmethod
from typing import Any
from unittest import mock

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper
from django.db.models import DateField, Model
from django.db.models.functions import Now

from .. import compat
from ..sql.base import NewJobs
from ..sql.shared import SAME_TIME, SharedDialect

# The SQL that reads the clock, ours and that of Django's Now(), with its replacement.
READINGS = {
    "STATEMENT_TIMESTAMP()": "CAST('{now}+00' AS TIMESTAMPTZ)",
    "UTC_TIMESTAMP(6)": "CAST('{now}' AS DATETIME(6))",
    "CURRENT_TIMESTAMP(6)": "CONVERT_TZ('{now}', '+00:00', @@time_zone)",
    # SQLite compares times as text, and Python's have six decimals.
    "'%%Y-%%m-%%d %%H:%%M:%%f', 'NOW'": "'%%Y-%%m-%%d %%H:%%M:%%f000', '{now}'",
    "julianday('now')": "julianday('{now}')",
}
# What must stay as it is, even if it contains one of those: quoted text, and a definition.
KEPT = ("'[^']*'", r"^\s*(?is:(?:CREATE|ALTER)\s.*)")
_PARTS = re.compile("|".join([*map(re.escape, READINGS), *KEPT]))


@contextmanager
def following_python() -> Iterator[None]:
    """Give Python's time to the statements of all connections and threads."""
    with (
        wrapping(CursorWrapper, "execute", _execute),
        wrapping(Now, "as_sqlite", _now_as_sqlite),
        # A column's default would read the real clock, so each INSERT must spell it out.
        wrapping(DateField, "pre_save", _pre_save),
        wrapping(SharedDialect, "column_values", _column_values),
        wrapping(SharedDialect, "insert_one", _insert_one),
    ):
        yield


@contextmanager
def wrapping(owner: type, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replace a method with `wrapper`, which gets the instance, the method and its arguments."""
    with mock.patch.object(owner, name, partialmethod(wrapper, getattr(owner, name))):
        yield


def _execute(cursor: CursorWrapper, execute: Any, sql: Any, params: Any = None) -> Any:
    if isinstance(sql, str):
        now = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S.%f}"
        sql = _PARTS.sub(partial(_replacement, now), sql)
    return execute(cursor, sql, params)


def _replacement(now: str, part: re.Match[str]) -> str:
    if part[0] in READINGS:
        return READINGS[part[0]].format(now=now)
    return part[0]


def _now_as_sqlite(now: Now, as_sqlite: Any, *args: Any, **kwargs: Any) -> tuple[str, Any]:
    """Leave out the decimals of a whole second, as Django does, so that equal times are equal."""
    sql, params = as_sqlite(now, *args, **kwargs)
    return f"REPLACE({sql}, '.000000', '')", params


def _pre_save(field: Any, pre_save: Any, model_instance: Model, add: bool) -> Any:
    return compat.spelled_out(pre_save(field, model_instance, add))


def _column_values(
    dialect: SharedDialect, column_values: Any, connection: BaseDatabaseWrapper, new: NewJobs
) -> tuple[list[str], list[str], list[Any]]:
    names, parts, params = column_values(dialect, connection, new)
    omitted = [name for name in SAME_TIME if name not in names]
    return names + omitted, parts + [dialect.now] * len(omitted), params


def _insert_one(
    dialect: SharedDialect, insert: Any, connection: BaseDatabaseWrapper, new: NewJobs, text: str
) -> Any:
    # A copy, which neither reads nor changes the cached INSERT.
    return insert(dialect, connection, new.with_columns(), text)
