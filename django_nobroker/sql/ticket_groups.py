"""Reads due tickets by group, so that each group gets a share of a round.

A group is the tickets with the same rank, kind and queue. No statement here reads more rows if a
group grows, and a site with many queues needs hardly more statements.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper

from ..models import Ticket
from ..values.chunks import chunked
from .base import Dialect
from .preparing import fetch
from .selects import select
from .tickets import LINES_PER_UNION

_INDEX = "nobroker_ticket_group"
# The condition of that index, where it is partial.
_HAS_TIMER = "check_at IS NOT NULL AND slots >= 0"


class Group(NamedTuple):
    """The tickets that have these columns in common."""

    rank: int
    kind: str
    queue: str


class TicketGroups:
    """The tickets that are due at one moment."""

    def __init__(self, dialect: Dialect, connection: BaseDatabaseWrapper, now: datetime) -> None:
        self._dialect = dialect
        self._connection = connection
        self._now = now
        self._table = connection.ops.quote_name(Ticket._meta.db_table)
        self._indexed = self._table + dialect.index_hint.format(_INDEX)
        self._rank = connection.ops.quote_name("rank")
        self._columns = f"{self._rank}, kind, queue"

    def find(self, most: int) -> list[Group]:
        """Return up to `most` groups that have a due ticket, the most urgent first."""
        if self._dialect.skips_by_recursion:
            return sorted(self._read_due(self._first_of_each_group(), ()))[:most]
        # MySQL skips from one group to the next by itself.
        query = f"""SELECT {self._columns} FROM {self._indexed} GROUP BY {self._columns}
HAVING MIN(check_at) <= %s ORDER BY {self._columns} {self._limit(most)}"""
        field: Any = Ticket._meta.get_field("check_at")
        now = field.get_db_prep_value(self._now, self._connection)
        return list(map(Group._make, fetch(self._connection, query, [now])))

    def oldest(self, groups: Sequence[Group], names: tuple[str, ...], most: int) -> list[list[Any]]:
        """Return columns of the oldest due tickets of each group."""
        if self._connection.features.supports_partial_indexes:
            # With "=", PostgreSQL may read the index of all timers instead.
            condition = f"{_HAS_TIMER} AND ({self._columns}) >= (%s, %s, %s)"
            order = f"{self._columns}, check_at, id"
        else:
            condition = f"check_at IS NOT NULL AND {self._rank} = %s AND kind = %s AND queue = %s"
            order = "check_at, id"
        page = f"""SELECT id FROM (SELECT id FROM {self._indexed}
WHERE {condition} ORDER BY {order} {self._limit(most)}) page"""
        ids: set[int] = set()
        for some in chunked(list(groups), LINES_PER_UNION):
            query = " UNION ALL ".join([page] * len(some))
            params = [value for group in some for value in group]
            ids.update(pk for (pk,) in fetch(self._connection, query, params))
        found = self._read_due(ids, names)
        return [found[group] for group in groups]

    def _first_of_each_group(self) -> list[int]:
        """Return the id of each group's first timer, due or not."""
        first = f"""SELECT id FROM {self._indexed} WHERE {_HAS_TIMER} {{}}
  ORDER BY {self._columns}, check_at LIMIT 1"""
        # With ">", SQLite would read past the whole group. No name has a control character.
        is_later = f"AND ({self._columns}) >= (t.{self._rank}, t.kind, t.queue || %s)"
        query = f"""WITH RECURSIVE heads(head) AS (
  SELECT ({first.format("")}) UNION ALL
  SELECT (SELECT ({first.format(is_later)})
    FROM {self._table} t WHERE {self._dialect.ticket_by_id.format("head")})
  FROM heads WHERE head IS NOT NULL
) SELECT head FROM heads WHERE head IS NOT NULL"""
        return [pk for (pk,) in fetch(self._connection, query, ["\x01"])]

    def _read_due(self, ids: Iterable[int], names: tuple[str, ...]) -> dict[Group, list[Any]]:
        """Return columns of those of these tickets that are due, the oldest of each group first."""
        condition, params = self._dialect.one_of("id", ids)
        names = ("check_at", *Group._fields, *names)
        rows = select(self._connection, Ticket, names, f" WHERE {condition} ORDER BY id", params)
        due = [row for row in rows if row[0] is not None and row[0] <= self._now]
        found = defaultdict(list)
        for _, rank, kind, queue, *values in sorted(due, key=lambda row: row[0]):
            found[Group(rank, kind, queue)].append(values)
        return found

    def _limit(self, most: int) -> str:
        return self._connection.ops.limit_offset_sql(0, most)
