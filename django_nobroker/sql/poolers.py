"""Pools and poolers: how many sessions a worker needs, and the errors of one that has too few."""

from __future__ import annotations

from typing import Any, TypeGuard

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from .codes import is_about_statement, mysql_code
from .session_values import session_value

# Sessions that a worker uses in addition to its handlers'. They bypass Django's pool.
OWN = 5
# psycopg_pool's own default.
POOL_SIZE = 4

# Parts of error messages, in lower case. List each product in docs/reference/database.md too.
# These come from servers and poolers that refuse a connection at once.
REFUSED = (
    "too many clients",  # PostgreSQL: max_connections
    "connection slots are reserved",  # PostgreSQL: only the reserved connections are left
    "too many connections",  # PostgreSQL: CONNECTION LIMIT. MySQL: max_connections
    "max_user_connections",  # MySQL: the setting, or the limit of one account
    "no more connections allowed",  # PgBouncer: max_client_conn
    "client connections exceeded",  # PgBouncer: the limit of one database or user
    "max clients reached",  # Supavisor: the pool's size, in session mode
    "max client connections reached",  # Supavisor: the limit on clients
    "client connections to the proxy exceeded",  # RDS Proxy's troubleshooting guide
    "rate of connection to proxy exceeded",  # RDS Proxy's troubleshooting guide
)
# These come from pools and poolers that keep clients waiting for a session.
EXHAUSTED = (
    "couldn't get a connection after",  # psycopg_pool: timeout
    "requests waiting",  # psycopg_pool: max_waiting
    "query_wait_timeout",  # PgBouncer
    "timed-out waiting to acquire database connection",  # RDS Proxy's troubleshooting guide
)
# MySQL's ER_CON_COUNT_ERROR and ER_TOO_MANY_USER_CONNECTIONS, whose texts may be translated.
REFUSED_CODES = (1040, 1203)


def needed_sessions(concurrency: int) -> int:
    """Return how many sessions handlers use at most, with the receivers of `task_finished`.

    Each slot is counted twice, to leave room for a thread that its job starts.
    """
    return 2 * concurrency + 1


def pool_size(connection: BaseDatabaseWrapper) -> int | None:
    """Return the maximum size of Django's pool, or None if there is no pool."""
    pool = (connection.settings_dict["OPTIONS"] or {}).get("pool")
    if not pool:
        return None
    try:
        options = {} if pool is True else pool
        return int(options.get("max_size") or options.get("min_size", POOL_SIZE))
    except (AttributeError, TypeError, ValueError):
        # A third-party backend has an option of the same name.
        return None


def has_pooler(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a pooler such as PgBouncer answers in the place of PostgreSQL."""
    if connection.vendor != "postgresql":
        return False
    # A pooler gives its clients synthetic process IDs for cancelling statements.
    server = session_value(connection, "SELECT pg_backend_pid()")
    return bool(server != connection.connection.info.backend_pid)


def is_crowded(error: BaseException | None) -> bool:
    """Return whether an error says that too many sessions are in use."""
    return is_refusal(error) or (_may_be_about_connection(error) and _says(error, EXHAUSTED))


def is_refusal(error: BaseException | None) -> bool:
    """Return whether a connection was refused because a limit on connections is reached."""
    if not _may_be_about_connection(error):
        return False
    return mysql_code(error) in REFUSED_CODES or _says(error, REFUSED)


def _may_be_about_connection(error: Any) -> TypeGuard[Error]:
    """Poolers have no codes of their own, so rule out the errors that quote a site's data."""
    # Check the type, because a custom exception may raise when __class__ is accessed.
    return issubclass(type(error), Error) and not is_about_statement(error)


def _says(error: Error, texts: tuple[str, ...]) -> bool:
    return any(text in str(error).lower() for text in texts)
