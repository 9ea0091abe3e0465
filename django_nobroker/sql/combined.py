"""Sends several statements of the gates as one, on sessions that prepare.

A round trip costs a worker more than any of these statements costs the server. The parts come from
the functions that otherwise send them one by one, so no rule is written here.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

from ..models import Ticket
from .assignments import Row, Transition
from .postgresql import ISOLATION, READ_COMMITTED, ROUND_SETTINGS, PostgreSQL
from .precompiled import Precompiled
from .preparing import PLANNER, fetch, prepares
from .session_values import session_value
from .tickets import event_insert, ticket_updates

# The most jobs that one statement names. Each adds a part that the server has to plan.
FEW_JOBS = 4
_DIALECT = PostgreSQL()
_TICKETS = f'"{Ticket._meta.db_table}"'
# If the server crashes and loses a round, the next one does the same work. No job starts because of
# a lost round: the commit of its claim makes all earlier commits durable.
_SETTINGS = ROUND_SETTINGS | {"synchronous_commit": "off"}
# A session that prepares already has those of PLANNER.
_CONFIGURE = ", ".join(
    f"set_config('{name}', '{value}', true)"
    for name, value in _SETTINGS.items()
    if name not in PLANNER
)
# The jobs at those gates of the done jobs that have only two tickets: a parent's and a dependant's.
# A dependant of many parents is left out, or a round would read it at the end of each.
_LINKS = f"""SELECT unnest(array_remove(link.jobs, NULL)) FROM (SELECT gate, kind FROM {_TICKETS}
    WHERE job = ANY (ARRAY(SELECT job FROM due WHERE state = '{Ticket.State.DONE}'))
    ORDER BY job LIMIT {2 * FEW_JOBS}) AS own,
  LATERAL (SELECT array_agg(job) AS jobs, bool_or(kind <> own.kind) AS has_dependant
    FROM (SELECT job, kind FROM {_TICKETS} WHERE gate = own.gate LIMIT 3) AS few) AS link
  WHERE own.kind = '{Ticket.Kind.MEMBER}' AND link.has_dependant AND cardinality(link.jobs) = 2"""


def can_begin_round(connection: BaseDatabaseWrapper) -> bool:
    """Return whether `begin_round` would configure a new transaction like `short_transaction`."""
    if connection.in_atomic_block or "isolation_level" in connection.settings_dict["OPTIONS"]:
        return False
    return prepares(connection) and session_value(connection, ISOLATION) == READ_COMMITTED


def begin_round(
    connection: BaseDatabaseWrapper, lock: Precompiled, since: datetime
) -> list[tuple[Any, ...]]:
    """Configure the transaction, and return the rows of `lock` with one more column.

    That has the jobs of the tickets that have come due `since`. It is None if they are many, or if
    one of them has no job. They are read before the lock is taken, so they only say where to look.
    If one is done, its successor in a chain is added, so that the round reads both at once.
    """
    query = f"""WITH due AS (SELECT job, state FROM {_TICKETS}
  WHERE check_at >= %s AND check_at <= {_DIALECT.now} ORDER BY check_at, id LIMIT {FEW_JOBS + 1})
SELECT ARRAY(SELECT job FROM due), ARRAY({_LINKS}), concat({_CONFIGURE}), locked.*
FROM ({lock.sql}) AS locked"""
    rows = fetch(connection, query, [since, *lock.params], prepare=True)
    return [
        (*locked, jobs + linked if len(jobs) <= FEW_JOBS and None not in jobs else None)
        for jobs, linked, _, *locked in rows
    ]


def write(
    connection: BaseDatabaseWrapper,
    updated: Mapping[int, dict[str, Any]],
    deleted: Collection[int],
    move: Transition,
    rows: Sequence[Row],
) -> None:
    """Update some tickets, delete others, and move up to FEW_JOBS jobs. No row may occur twice."""
    parts = list(ticket_updates(connection, updated))
    if deleted:
        parts.append(_DIALECT.row_deletion(connection, Ticket, deleted))
    parts += [_DIALECT.alike_move(connection, move, [row]) for row in rows]
    if not parts:
        return
    *others, (last, _) = parts
    named = ", ".join(f"write{index} AS ({text})" for index, (text, _) in enumerate(others))
    params = [param for _, values in parts for param in values]
    # Not prepared: a plan for a nearly empty table may look for an id in the index of states.
    with connection.cursor() as cursor:
        cursor.execute(f"WITH {named} {last}" if others else last, params)


def move_with_event(
    connection: BaseDatabaseWrapper, move: Transition, row: Row, state: Ticket.State
) -> set[int]:
    """Like `Dialect.move` for one job, followed by `insert_events` if it was moved."""
    moved, params = _DIALECT.alike_move(connection, move, [row])
    insert, values = event_insert(connection, state)
    query = f"WITH moved AS ({moved}) {insert} SELECT id, {values} FROM moved RETURNING job"
    return {pk for (pk,) in fetch(connection, query, params, prepare=True)}
