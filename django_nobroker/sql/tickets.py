"""The statements on tickets that the ORM cannot express, or would make too slow."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache, lru_cache
from typing import Any, NamedTuple

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ..clock import Now
from ..models import KeyControl, Ticket
from .base import Dialect
from .moves import compile_expression, job_compiler
from .selects import select, select_instances

# SQLite allows 500 terms in a compound SELECT.
LINES_PER_UNION = 100
# Older versions of SQLite allow 999 parameters.
ROWS_PER_STATEMENT = 200
_TIMES = ("deadline", "check_at", "reached_at")
_LARGE = ("result", "held_for")
_TICKET_FIELDS = tuple(field.name for field in Ticket._meta.fields if field.name not in _LARGE)
_KEY_FIELDS = tuple(field.name for field in KeyControl._meta.fields)


class Line(NamedTuple):
    """The first `length` tickets of a gate that have this kind and state, ordered by job.

    With `by_rank`, they are waiting tickets, ordered by priority and arrival.
    """

    gate: str
    kind: str
    state: str
    length: int = 1
    by_rank: bool = False


def read_tickets(
    dialect: Dialect,
    connection: BaseDatabaseWrapper,
    jobs: Iterable[int],
    *,
    kinds: Collection[str] = (),
    most: int | None = None,
) -> list[Ticket]:
    """Return the tickets of these jobs, without their results. By default, all kinds."""
    condition, params = dialect.one_of("job", jobs)
    if kinds:
        condition += f" AND kind IN ({_placeholders(kinds)})"
    clauses = f" WHERE {condition} {connection.ops.limit_offset_sql(0, most) if most else ''}"
    params += map(str, kinds)
    return select_instances(connection, Ticket, _TICKET_FIELDS, clauses, params)


def read_due(
    connection: BaseDatabaseWrapper, names: tuple[str, ...], now: datetime, most: int
) -> list[Any]:
    """Return columns of the tickets whose `check_at` has come, the oldest first."""
    field: Any = Ticket._meta.get_field("check_at")
    # The field's own lookup, because SQLite stores a time in more than one form.
    lookup = field.get_lookup("lte")(field.get_col(Ticket._meta.db_table), now)
    condition, params = job_compiler(connection).compile(lookup)
    clauses = f" WHERE {condition} ORDER BY check_at, id {connection.ops.limit_offset_sql(0, most)}"
    return select(connection, Ticket, names, clauses, params)


def read_keys(connection: BaseDatabaseWrapper, gates: Collection[str]) -> list[KeyControl]:
    """Return the controls of those of these gates that have one."""
    clauses = f" WHERE gate IN ({_placeholders(gates)})"
    return select_instances(connection, KeyControl, _KEY_FIELDS, clauses, list(gates))


def gates_with(
    connection: BaseDatabaseWrapper, gates: Collection[str], states: Collection[str]
) -> set[str]:
    """Return those of these gates that have a ticket in one of these states."""
    clauses = f" WHERE gate IN ({_placeholders(gates)}) AND state IN ({_placeholders(states)})"
    params = [*gates, *map(str, states)]
    return {gate for (gate,) in select(connection, Ticket, ("gate",), clauses, params)}


def count_holders(
    connection: BaseDatabaseWrapper, gates: Collection[str]
) -> list[tuple[str, str, int, int | None]]:
    """Return each gate and mode that has holders, their number, and the last rank of a job."""
    quote = connection.ops.quote_name
    query = f"""SELECT gate, {quote("mode")}, COUNT(*),
  MAX(CASE WHEN job IS NOT NULL THEN {quote("rank")} END)
FROM {quote(Ticket._meta.db_table)}
WHERE gate IN ({_placeholders(gates)}) AND state = '{Ticket.State.HOLDING}'
GROUP BY gate, {quote("mode")}"""
    with connection.cursor() as cursor:
        cursor.execute(query, list(gates))
        return list(cursor.fetchall())


def _placeholders(values: Collection[str]) -> str:
    return ", ".join(["%s"] * len(values)) or "NULL"


def read_lines(
    dialect: Dialect, connection: BaseDatabaseWrapper, lines: Sequence[Line]
) -> dict[Line, list[int]]:
    """Return the job ids of each line that isn't empty; 0 stands for a ticket without a job.

    All lines must have the same order. The cost doesn't depend on how many more jobs wait.
    """
    if not lines:
        return {}
    index, state, order = "nobroker_ticket_gate", "{}", "job, id"
    if lines[0].by_rank:
        # A literal, or the partial index wouldn't apply.
        index, state = "nobroker_ticket_line", f"'{Ticket.State.WAITING}'"
        order = f"{connection.ops.quote_name('rank')}, reached_at, job"
    table = connection.ops.quote_name(Ticket._meta.db_table) + dialect.index_hint.format(index)
    queries: Iterable[tuple[str, list[str]]] = _unions(connection, table, state, order, lines)
    if dialect.ticket_lines:
        query = dialect.ticket_lines.format(table, state.format("line->>2"), order)
        queries = [(query, [json.dumps(lines)])]
    found: dict[Line, list[int]] = {}
    for query, params in queries:
        with connection.cursor() as cursor:
            cursor.execute(query, params)
            for position, job in sorted(cursor.fetchall()):
                found.setdefault(lines[position], []).append(job)
    return found


def _unions(
    connection: BaseDatabaseWrapper, table: str, state: str, order: str, lines: Sequence[Line]
) -> Iterator[tuple[str, list[str]]]:
    for start in range(0, len(lines), LINES_PER_UNION):
        chunk = lines[start : start + LINES_PER_UNION]
        query = " UNION ALL ".join(
            f"SELECT {index}, COALESCE(job, 0) FROM (SELECT job FROM {table}"
            f" WHERE gate = %s AND kind = %s AND state = {state.format('%s')}"
            f" ORDER BY {order} {connection.ops.limit_offset_sql(0, line.length)}) line"
            for index, line in enumerate(chunk, start)
        )
        yield query, [str(value) for line in chunk for value in line[: 3 - line.by_rank]]


def update_tickets(connection: BaseDatabaseWrapper, changes: Mapping[int, dict[str, Any]]) -> None:
    """Set different values on many tickets, by id, in few statements."""
    quote, ids = connection.ops.quote_name, sorted(changes)
    for start in range(0, len(ids), ROWS_PER_STATEMENT):
        chunk = ids[start : start + ROWS_PER_STATEMENT]
        columns: dict[str, dict[Any, list[int]]] = {}
        for pk in chunk:
            for name, value in changes[pk].items():
                columns.setdefault(name, {}).setdefault(value, []).append(pk)
        sets, params = [], []
        for name, groups in columns.items():
            if [*groups.values()] == [chunk]:
                sets.append(f"{quote(name)} = %s")
            else:
                cases = " ".join(f"WHEN id IN ({_listed(pks)}) THEN %s" for pks in groups.values())
                sets.append(f"{quote(name)} = CASE {cases} ELSE {quote(name)} END")
            field: Any = Ticket._meta.get_field(name)
            params += [field.get_db_prep_value(value, connection) for value in groups]
        table = quote(Ticket._meta.db_table)
        with connection.cursor() as cursor:
            query = f"UPDATE {table} SET {', '.join(sets)} WHERE id IN ({_listed(chunk)})"
            cursor.execute(query, params)


def insert_tickets(connection: BaseDatabaseWrapper, tickets: Sequence[Ticket]) -> None:
    """Insert tickets without setting their ids, several times faster than bulk_create()."""
    quote = connection.ops.quote_name
    names = ("job", "gate", "queue", "kind", "state", "mode", "slots", "period", "rank", *_TIMES)
    head = f"INSERT INTO {quote(Ticket._meta.db_table)} ({', '.join(map(quote, names))}) VALUES "
    field: Any = Ticket._meta.get_field("check_at")

    @cache
    def time(value: Any) -> tuple[str, list[Any]]:
        if hasattr(value, "resolve_expression"):
            return compile_expression(connection, value)
        return (
            ("NULL", []) if value is None else ("%s", [field.get_db_prep_value(value, connection)])
        )

    for start in range(0, len(tickets), ROWS_PER_STATEMENT):
        rows, params = [], []
        for one in tickets[start : start + ROWS_PER_STATEMENT]:
            times = [time(getattr(one, name)) for name in _TIMES]
            rows.append(
                f"({one.job:d}, %s, %s, '{one.kind}', '{one.state}', '{one.mode}', {one.slots:d},"
                f" {one.period:.6f}, {one.rank:d}, {', '.join(part for part, _ in times)})"
            )
            params += [one.gate, one.queue, *(value for _, values in times for value in values)]
        with connection.cursor() as cursor:
            cursor.execute(head + ", ".join(rows), params)


def _listed(ids: Iterable[int]) -> str:
    return ", ".join(f"{pk:d}" for pk in ids)


def insert_events(
    dialect: Dialect, connection: BaseDatabaseWrapper, ids: Sequence[int], state: Ticket.State
) -> None:
    """Insert an event for each job. bulk_create() would take longer than settling the jobs."""
    quote = connection.ops.quote_name
    names = ("job", "kind", "state", "check_at", "gate", "mode", "slots", "period")
    rest = f"'{Ticket.Kind.EVENT}', '{state}', {_now(connection.alias)}, '', '', 1, 0"
    if dialect.event_rows:
        rows, params = dialect.event_rows.format(rest), [json.dumps(ids)]
    else:
        rows, params = "VALUES " + ", ".join(f"({pk:d}, {rest})" for pk in ids), []
    with connection.cursor() as cursor:
        columns = ", ".join(map(quote, names))
        cursor.execute(f"INSERT INTO {quote(Ticket._meta.db_table)} ({columns}) {rows}", params)


@lru_cache
def _now(alias: str) -> str:
    return compile_expression(connections[alias], Now())[0]
