"""The two statements on tickets that the ORM cannot express, or would make too slow."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper

from ..clock import Now
from ..models import Ticket
from .base import Dialect
from .moves import compile_expression

# SQLite allows 500 terms in a compound SELECT.
LINES_PER_UNION = 100


class Line(NamedTuple):
    """The first `length` tickets of a gate that have this kind and state, ordered by job."""

    gate: str
    kind: str
    state: str
    length: int = 1


def read_lines(
    dialect: Dialect, connection: BaseDatabaseWrapper, lines: Sequence[Line]
) -> dict[Line, list[int]]:
    """Return the job ids of each line that isn't empty; 0 stands for a ticket without a job.

    The cost doesn't depend on how many more jobs wait.
    """
    table = connection.ops.quote_name(Ticket._meta.db_table)
    table += dialect.index_hint.format("nobroker_ticket_gate")
    queries: Iterable[tuple[str, list[str]]] = _unions(connection, table, lines)
    if lines and dialect.ticket_lines:
        queries = [(dialect.ticket_lines.format(table), [json.dumps(lines)])]
    found: dict[Line, list[int]] = {}
    for query, params in queries:
        with connection.cursor() as cursor:
            cursor.execute(query, params)
            for index, job in sorted(cursor.fetchall()):
                found.setdefault(lines[index], []).append(job)
    return found


def _unions(
    connection: BaseDatabaseWrapper, table: str, lines: Sequence[Line]
) -> Iterator[tuple[str, list[str]]]:
    for start in range(0, len(lines), LINES_PER_UNION):
        chunk = lines[start : start + LINES_PER_UNION]
        query = " UNION ALL ".join(
            f"SELECT {index}, COALESCE(job, 0) FROM (SELECT job FROM {table}"
            " WHERE gate = %s AND kind = %s AND state = %s"
            f" ORDER BY job, id {connection.ops.limit_offset_sql(0, line.length)}) line"
            for index, line in enumerate(chunk, start)
        )
        yield query, [str(value) for line in chunk for value in line[:3]]


def insert_events(connection: BaseDatabaseWrapper, ids: Sequence[int], state: Ticket.State) -> None:
    """Insert an event for each job. bulk_create() would take longer than settling the jobs."""
    quote = connection.ops.quote_name
    names = ("job", "kind", "state", "check_at", "gate", "mode", "slots", "period")
    now, _ = compile_expression(connection, Now())
    rest = f"'{Ticket.Kind.EVENT}', '{state}', {now}, '', '', 1, 0"
    rows = ", ".join(f"({pk:d}, {rest})" for pk in ids)
    with connection.cursor() as cursor:
        columns = ", ".join(map(quote, names))
        cursor.execute(f"INSERT INTO {quote(Ticket._meta.db_table)} ({columns}) VALUES {rows}", ())
