"""Reads due tickets by group, so that a round can share its size between them.

A group is the tickets with the same rank, kind and queue. No statement here reads more rows if a
group grows.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper

from ..models import Ticket
from .base import Dialect
from .selects import select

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
        self._connection = connection
        self._now = now
        self._hint = dialect.index_hint.format(_INDEX)
        self._rank = connection.ops.quote_name("rank")
        self._columns = f"{self._rank}, kind, queue"
        self._is_partial = connection.features.supports_partial_indexes

    def find(self, most: int) -> list[Group]:
        """Return up to `most` groups that have a due ticket, the most urgent first."""
        groups: list[Group] = []
        group = None
        while len(groups) < most and (head := self._first_after(group)):
            *columns, check_at = head
            group = Group(*columns)
            # A full index begins each group with the tickets that have no timer.
            if self.oldest(group, (), 1) if check_at is None else check_at <= self._now:
                groups.append(group)
        return groups

    def oldest(self, group: Group, names: tuple[str, ...], most: int) -> list[Any]:
        """Return columns of a group's oldest due tickets."""
        if self._is_partial:
            # With "=", PostgreSQL may read the index of all timers instead.
            condition = f"{_HAS_TIMER} AND ({self._columns}) >= (%s, %s, %s)"
            order = f"{self._columns}, check_at, id"
        else:
            condition = f"check_at IS NOT NULL AND {self._rank} = %s AND kind = %s AND queue = %s"
            order = "check_at, id"
        rows = self._select((*Group._fields, "check_at", *names), condition, order, most, group)
        return [
            values
            for rank, kind, queue, check_at, *values in rows
            if (rank, kind, queue) == group and check_at <= self._now
        ]

    def _first_after(self, group: Group | None) -> list[Any] | None:
        """Return the next group, and the `check_at` of its first entry in the index."""
        params: list[Any] = []
        if group is None:
            condition = _HAS_TIMER if self._is_partial else "1 = 1"
        elif self._is_partial:
            # With ">", SQLite would read past the whole group. No name has a control character.
            condition = f"{_HAS_TIMER} AND ({self._columns}) >= (%s, %s, %s)"
            params = [group.rank, group.kind, group.queue + "\x01"]
        else:
            # MySQL finds no range by comparing rows, and would read past tickets without a timer.
            later_in_rank = "kind > %s OR kind = %s AND queue > %s"
            condition = f"{self._rank} > %s OR {self._rank} = %s AND ({later_in_rank})"
            params = [group.rank, group.rank, group.kind, group.kind, group.queue]
        order = f"{self._columns}, check_at"
        rows = self._select((*Group._fields, "check_at"), condition, order, 1, params)
        return rows[0] if rows else None

    def _select(
        self, names: tuple[str, ...], condition: str, order: str, most: int, params: Any
    ) -> list[Any]:
        limit = self._connection.ops.limit_offset_sql(0, most)
        clauses = f"{self._hint} WHERE {condition} ORDER BY {order} {limit}"
        return select(self._connection, Ticket, names, clauses, params)
