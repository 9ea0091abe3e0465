"""Reads the front of many gates at once, at a cost that doesn't depend on how many jobs wait."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from ..models import Ticket
from .base import Dialect

# SQLite allows 500 terms in a compound SELECT.
LINES_PER_QUERY = 100


class Line(NamedTuple):
    """The first `length` tickets of a gate that have this kind and state, ordered by job."""

    gate: str
    kind: str
    state: str
    length: int = 1


def read_lines(dialect: Dialect, connection: Any, lines: Sequence[Line]) -> dict[Line, list[int]]:
    """Return the job ids of each line that isn't empty; 0 stands for a ticket without a job."""
    table = connection.ops.quote_name(Ticket._meta.db_table)
    source = table + dialect.index_hint.format("nobroker_ticket_gate")
    found: dict[Line, list[int]] = {}
    for start in range(0, len(lines), LINES_PER_QUERY):
        chunk = lines[start : start + LINES_PER_QUERY]
        query = " UNION ALL ".join(
            f"SELECT {index}, COALESCE(job, 0) FROM (SELECT job FROM {source}"
            " WHERE gate = %s AND kind = %s AND state = %s"
            f" ORDER BY job, id {connection.ops.limit_offset_sql(0, line.length)}) line"
            for index, line in enumerate(chunk)
        )
        with connection.cursor() as cursor:
            cursor.execute(query, [str(value) for line in chunk for value in line[:3]])
            for index, job in sorted(cursor.fetchall()):
                found.setdefault(chunk[index], []).append(job)
    return found
