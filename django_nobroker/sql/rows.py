"""Turns rows of the job table into Job instances, without the cost of Model.__init__.

How columns are selected and converted is worked out once for each database: doing it for every
statement would take longer than the statement.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from django.db import connections
from django.db.models import Value

from ..db.fields import FROM, LATE, UncheckedTimeField
from ..models import Job
from .assignments import GivenParameter, Transition, compile_expression, job_compiler

# The columns that a worker reads itself, and those that it converts only when a handler reads them.
# All others of a leased Job are deferred.
AT_ONCE = (
    "id",
    "queue",
    "task",
    "backend",
    "payload_text",
    "priority",
    "attempts",
    "max_attempts",
    "fence",
    "lease_losses",
    "snoozes",
    "metadata_text",
    "gated",
    "expires_at",
    "state",
    "leased_by",
    "progress",
)
LATER = (
    "available_at",
    "leased_at",
    "lease_expires_at",
    "started_at",
    "unknown_since",
    "job_id",
    "subject",
    "error_class",
    "created_at",
)
LEASED = AT_ONCE + LATER


@dataclass(frozen=True, slots=True)
class Layout:
    """How to select some columns, and how to read the rows.

    `at_once` come first, with `converters` for those that need one; `later` has the positions of
    the rest.
    """

    select: str
    at_once: tuple[str, ...]
    converters: tuple[tuple[str, Callable[[Any], Any]], ...]
    later: dict[str, int]


@lru_cache
def layout(alias: str, names: tuple[str, ...], time: str, payload: str = "{0}") -> Layout:
    """Return the layout of these columns on this database.

    `time` is the SQL for a time in UTC and without a zone, with {} for the column; `payload` that
    for a payload, with {0}. A payload that is NULL is deferred.
    """
    compiler = job_compiler(connections[alias])
    parts, converters = [], []
    at_once = tuple(name for name in names if name in AT_ONCE)
    for name in names:
        field = _field(name)
        sql, _ = compiler.compile(field.get_col(Job._meta.db_table))
        formatted = _selected(compiler, field, sql, time)
        parts.append(payload.format(formatted) if name == "payload_text" else formatted)
        # A text that is selected as it is needs no conversion.
        if name in at_once and hasattr(field, "from_raw") and formatted != sql:
            converters.append((name, field.from_raw))
    later = {name: place for place, name in enumerate(names) if name not in AT_ONCE}
    return Layout(", ".join(parts), at_once, tuple(converters), later)


def _selected(compiler: Any, field: Any, sql: str, time: str) -> str:
    """Return the SQL that selects a column, or an expression of its type."""
    if isinstance(field, UncheckedTimeField):
        sql = field.null_if_invalid(compiler, sql)
    if not getattr(field, "is_text", True):
        return time.format(sql)
    formatted: str = field.select_format(compiler, sql, ())[0]
    return formatted


@lru_cache
def future_columns(
    alias: str, names: tuple[str, ...], time: str, payload: str, move: Transition
) -> tuple[str, tuple[Any, ...]]:
    """Return SELECT columns with the values that they will have after the move, and parameters.

    This saves reading the row again after the UPDATE.
    """
    connection: Any = connections[alias]
    compiler = job_compiler(connection)
    sets = move.in_terms_of(GivenParameter)
    parts, params = [], []
    for name in names:
        field = _field(name)
        value = sets.get(name, field.get_col(Job._meta.db_table))
        if not hasattr(value, "resolve_expression"):
            value = Value(value, output_field=field)
        sql, given = compile_expression(connection, value)
        formatted = _selected(compiler, field, sql, time)
        parts.append(payload.format(formatted) if name == "payload_text" else formatted)
        params.extend(given)
    return ", ".join(parts), tuple(params)


def read(alias: str, columns: Layout, rows: Iterable[Sequence[Any]], /, **known: Any) -> list[Job]:
    """Return the rows as Job instances that also have the `known` values; the rest is deferred."""
    # Copying a dictionary that has all its keys is faster than growing one.
    blank, jobs = dict.fromkeys([*columns.at_once, LATE, FROM]) | known, []
    for row in rows:
        values = blank.copy()
        # Not strict: the columns in `later` follow. See `fields.ReadLate`.
        values.update(zip(columns.at_once, row, strict=False))
        values[LATE] = (columns.later, row)
        for name, convert in columns.converters:
            if (value := values[name]) is not None:
                values[name] = convert(value)
        if values["payload_text"] is None:
            # Deferred.
            del values["payload_text"]
        jobs.append(instance(alias, values))
    return jobs


def instance(alias: str, values: dict[str, Any]) -> Job:
    """Return a Job with these values, as if read from the database.

    Model.__init__ would take longer than leasing and settling the row together.
    """
    job = Job.__new__(Job)
    values[FROM] = alias
    job.__dict__ = values
    return job


def _field(name: str) -> Any:
    return Job._meta.get_field(name)
