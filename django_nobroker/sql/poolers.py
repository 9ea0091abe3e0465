"""Pools and poolers: how many sessions a worker needs, and the errors of one that has too few."""

from __future__ import annotations

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from .session_values import asked

# Sessions that a worker uses in addition to its handlers'. They bypass Django's pool.
OWN = 5
# psycopg_pool's own default.
POOL_SIZE = 4
# Errors from pools and poolers that keep clients waiting for a session.
EXHAUSTED = ("couldn't get a connection after", "requests waiting", "query_wait_timeout")
# Errors from servers and poolers that refuse a connection at once.
REFUSED = (
    "no more connections allowed",
    "too many clients",
    "too many connections",
    "connection slots are reserved",
    "max_user_connections",
)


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
    server = asked(connection, "SELECT pg_backend_pid()")
    return bool(server != connection.connection.info.backend_pid)


def is_crowded(error: BaseException | None) -> bool:
    """Return whether an error says that too many sessions are in use."""
    return _says(error, EXHAUSTED + REFUSED)


def is_refusal(error: BaseException | None) -> bool:
    """Return whether a connection was refused because a limit on connections is reached."""
    return _says(error, REFUSED)


def _says(error: BaseException | None, texts: tuple[str, ...]) -> bool:
    # Check the type, because a custom exception may raise when __class__ is accessed.
    return issubclass(type(error), Error) and any(text in str(error).lower() for text in texts)
