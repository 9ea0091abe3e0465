"""Conditions that stay cheap when PostgreSQL's statistics know nothing of a backlog.

The planner then expects one row in each state. So it treats a scan of a state's index as free, and
joins two large sets by comparing every pair of rows. These forms rule out both. Other databases get
the ordinary SQL.
"""

from __future__ import annotations

from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.lookups import In

from .membership import ROW_BY_ROW, hashed_in
from .tickets import Ticket

# Lists the queues that have keys, with one index lookup per queue.
QUEUES = """WITH RECURSIVE named(queue) AS (
  SELECT (SELECT queue FROM {table} WHERE job_id IS NOT NULL ORDER BY queue LIMIT 1)
  UNION ALL
  SELECT (SELECT ahead.queue FROM {table} AS ahead
    WHERE ahead.job_id IS NOT NULL AND ahead.queue > named.queue ORDER BY ahead.queue LIMIT 1)
  FROM named WHERE named.queue IS NOT NULL
) SELECT queue FROM named WHERE queue IS NOT NULL"""
# Databases without partial indexes plan this query the same way.
DISTINCT = "SELECT queue FROM {table} GROUP BY queue"


class PerRow(models.ExpressionWrapper):  # type: ignore[type-arg]
    """Conditions that only test the rows which others have found. It takes the arguments of `Q`.

    They select no index, and a subquery among them doesn't become a join.
    """

    def __init__(self, *conditions: Any, **lookups: Any) -> None:
        super().__init__(models.Q(*conditions, **lookups), models.BooleanField())

    def as_postgresql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        """Hide the conditions from the planner."""
        sql, params = self.as_sql(compiler, connection)
        return f"(({sql}) IS TRUE)", params


class _InSubquery(In):
    def __init__(self, field: str, values: models.QuerySet[Any, Any]) -> None:
        super().__init__(models.F(field), values.all().query)


class InIds(_InSubquery):
    """The field has one of the job IDs that a queryset selects, each regardless of other jobs."""

    def as_postgresql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        if ROW_BY_ROW in compiler.query.annotations:
            return self.as_sql(compiler, connection)
        column = self.process_lhs(compiler, connection)[0]
        return hashed_in(column, *self.process_rhs(compiler, connection))


class InArray(_InSubquery):
    """The field has one of the values of a queryset. It must lead the index that is used."""

    def as_postgresql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        """Compute the values once, and look each up in the field's index."""
        column = self.process_lhs(compiler, connection)[0]
        query, params = self.process_rhs(compiler, connection)
        return f"{column} = ANY (ARRAY{query})", params


class InQueueWithKeys(models.Lookup):
    """Lets a condition on `job_id` use the index of keys, which begins with the queue.

    The queues are read when the query is compiled, because MySQL would scan the table for a
    subquery beside an OR.
    """

    lookup_name = "in_queue_with_keys"
    prepare_rhs = False

    def __init__(self) -> None:
        super().__init__(models.F("queue"), True)

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        statement = QUEUES if connection.features.supports_partial_indexes else DISTINCT
        table = connection.ops.quote_name(self.lhs.target.model._meta.db_table)
        with connection.cursor() as cursor:
            cursor.execute(statement.format(table=table))
            queues = [queue for (queue,) in cursor.fetchall()]
        return compiler.compile(In(self.lhs, queues))


class HasWaiter(models.Lookup):
    """A job waits at the gate of this ticket. Waiters of the kind `ignoring` don't count.

    To test many tickets, use it inside `following_indexes()`.
    """

    lookup_name = "has_waiter"
    prepare_rhs = False

    def __init__(self, ignoring: str = "") -> None:
        super().__init__(models.F("gate"), str(ignoring))

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        gate = self.process_lhs(compiler, connection)[0]
        line = f"w.gate = {gate} AND w.state = 'waiting'"
        return f"EXISTS ({self._select(connection, line)} LIMIT 1)", [self.rhs]

    def as_postgresql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        """Compare both columns as a row, which only the index of gates can look up."""
        place = f"({self.process_lhs(compiler, connection)[0]}, 'waiting')"
        select = self._select(connection, f"(w.gate, w.state) BETWEEN {place} AND {place}")
        return f"({select} ORDER BY w.gate, w.state LIMIT 1) IS NOT NULL", [self.rhs]

    def _select(self, connection: BaseDatabaseWrapper, line: str) -> str:
        table = connection.ops.quote_name(Ticket._meta.db_table)
        return f"SELECT 1 FROM {table} w WHERE {line} AND w.kind <> %s"
