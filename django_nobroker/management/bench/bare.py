"""Minimal SQL for each queue operation: the baseline of the measurements.

No fencing, priorities, retries or history. Rows are only inserted, claimed and marked done, on the
same connection and table that the queue uses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from ...db.clock import Ahead, Now
from ...models import Job
from ...sql.assignments import compile_expression

DUE = """SELECT {columns} FROM {table}
  WHERE state = 'ready' AND queue = %s AND priority = 0 AND lease_losses = 0
  AND available_at <= {now} ORDER BY available_at, id LIMIT %s"""
TAKE = """UPDATE {table} SET state = 'leased', attempts = attempts + 1, fence = fence + 1,
  started_at = {now}, leased_at = {now}, lease_expires_at = {deadline} WHERE id """
FINISH = """UPDATE {table} SET state = 'done', finished_at = {now}, fence = fence + 1,
  lease_expires_at = NULL WHERE id IN ({ids})"""


class Bare:
    """Statements for one queue on one connection, for databases with UPDATE ... RETURNING."""

    # How the ids of a subquery are compared, and how its rows are locked.
    among = "IN ("
    close = ")"
    lock = ""
    # Statements that open a snapshot transaction.
    snapshot: tuple[str, ...] = ("BEGIN",)

    def __init__(self, connection: BaseDatabaseWrapper, queue: str) -> None:
        self._connection = connection
        self._queue = queue
        self._words = {
            "table": connection.ops.quote_name(Job._meta.db_table),
            "now": compile_expression(connection, Now())[0],
        }
        self._words["deadline"], self._deadline = compile_expression(connection, Ahead(30.0))

    def insert(self, text: str) -> None:
        """Insert one job; outside a transaction, that is one commit."""
        self.insert_many([text])

    def insert_many(self, texts: Sequence[str]) -> None:
        """Insert a job for each text in one statement."""
        rows = ", ".join(["(%s, %s, 5)"] * len(texts))
        self._run(
            f"INSERT INTO {{table}} (queue, payload, max_attempts) VALUES {rows}",
            [value for text in texts for value in (self._queue, text)],
        )

    def claim(self, count: int) -> list[int]:
        """Take up to `count` jobs; return their ids."""
        due = DUE.replace("{columns}", "id")
        statement = f"{TAKE}{self.among}{due}{self.lock}{self.close} RETURNING id, payload"
        rows = self._rows(statement, [*self._deadline, self._queue, count])
        return [pk for pk, _ in rows]

    def ack(self, ids: Sequence[int]) -> None:
        """Mark jobs as done."""
        self._run(FINISH.replace("{ids}", ", ".join(map(str, ids))), [])

    def look(self) -> tuple[int, str] | None:
        """Return id and payload of the first job that is due, or None."""
        rows = self._rows(DUE.replace("{columns}", "id, payload"), [self._queue, 1])
        return rows[0] if rows else None

    def hold_snapshot(self) -> None:
        """Open a transaction on this connection and hold its snapshot."""
        for statement in self.snapshot:
            self._run(statement, [])
        self._rows("SELECT COUNT(*) FROM {table} WHERE id > %s", [0])

    def _run(self, statement: str, params: Sequence[Any]) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.format(**self._words), params)

    def _rows(self, statement: str, params: Sequence[Any]) -> list[Any]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.format(**self._words), params)
            return list(cursor.fetchall())


class PostgreSQLBare(Bare):
    """Selects the IDs into an array, so that the LIMIT holds under every plan."""

    among = "= ANY (ARRAY("
    close = "))"
    lock = " FOR UPDATE SKIP LOCKED"
    snapshot = ("BEGIN ISOLATION LEVEL REPEATABLE READ",)


class MySQLBare(Bare):
    """A claim takes two statements, because UPDATE has no RETURNING."""

    snapshot = (
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "START TRANSACTION WITH CONSISTENT SNAPSHOT",
    )

    def claim(self, count: int) -> list[int]:
        due = DUE.replace("{columns}", "id, payload") + " FOR UPDATE SKIP LOCKED"
        with transaction.atomic(using=self._connection.alias):
            ids = [pk for pk, _ in self._rows(due, [self._queue, count])]
            if ids:
                self._run(f"{TAKE}IN ({', '.join(map(str, ids))})", self._deadline)
        return ids


_BARE: dict[str, type[Bare]] = {"postgresql": PostgreSQLBare, "mysql": MySQLBare, "sqlite": Bare}


def bare(connection: BaseDatabaseWrapper, queue: str) -> Bare:
    """Return the bare statements for this connection's database."""
    return _BARE[connection.vendor](connection, queue)
