"""What a session says of itself, asked once for each: its settings last as long as it does."""

from __future__ import annotations

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

ATTRIBUTE = "_nobroker_session_values"


def session_value(connection: BaseDatabaseWrapper, query: str) -> Any:
    """Return the last column of the row that a query gives; ask only once for each session."""
    connection.ensure_connection()
    values: dict[str, Any]
    session, values = getattr(connection, ATTRIBUTE, (None, {}))
    if session is not connection.connection:
        values = {}
        setattr(connection, ATTRIBUTE, (connection.connection, values))
    if query not in values:
        values[query] = asked(connection, query)
    return values[query]


def asked(connection: BaseDatabaseWrapper, query: str, params: Any = None) -> Any:
    """Return the last column of the row that a query gives, by the driver's own cursor.

    Django's would refuse it in a transaction that a deadlock has broken, and a worker would take
    the query for a change that a handler left in its session.
    """
    connection.ensure_connection()
    with connection.wrap_database_errors:
        cursor = connection.connection.cursor()
        try:
            cursor.execute(query, *([params] if params else []))
            return cursor.fetchone()[-1]
        finally:
            cursor.close()
