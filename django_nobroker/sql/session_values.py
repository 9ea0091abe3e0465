"""Session settings, queried once and cached for the lifetime of the session."""

from __future__ import annotations

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper

ATTRIBUTE = "_nobroker_session_values"


def session_value(connection: BaseDatabaseWrapper, query: str) -> Any:
    """Return the last column of the query's row, cached per session."""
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
    """Return the last column of the query's row, or None, using the driver's cursor.

    Django's cursor refuses queries in a broken transaction. A worker would also mistake the query
    for a session change made by a handler.
    """
    connection.ensure_connection()
    with connection.wrap_database_errors:
        cursor = connection.connection.cursor()
        try:
            cursor.execute(query, *([params] if params else []))
            return (cursor.fetchone() or [None])[-1]
        finally:
            cursor.close()
