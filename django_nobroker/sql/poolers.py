"""Pools and poolers: how many sessions a worker needs, and the errors of one that has too few."""

from __future__ import annotations

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from .session_values import asked

# Sessions of a worker beside those of its handlers: they are outside Django's pool.
OWN = 5
# psycopg_pool's own default.
POOL_SIZE = 4
# What pools, poolers and servers say that have no session left, also to a handler.
CROWDED = (
    "couldn't get a connection after",
    "requests waiting",
    "query_wait_timeout",
    "no more connections allowed",
    "too many clients",
    "too many connections",
    "connection slots are reserved",
    "max_user_connections",
)


def needed_sessions(concurrency: int) -> int:
    """Return how many sessions handlers use at most, with the receivers of `task_finished`.

    Those on threads and those on the event loop are counted apart.
    """
    return 2 * concurrency + 1


def pool_size(connection: BaseDatabaseWrapper) -> int | None:
    """Return how many connections Django's pool has at most; None if there is none."""
    pool = connection.settings_dict["OPTIONS"].get("pool")
    if not pool:
        return None
    options = {} if pool is True else pool
    return int(options.get("max_size") or options.get("min_size", POOL_SIZE))


def has_pooler(connection: BaseDatabaseWrapper) -> bool:
    """Return whether a pooler such as PgBouncer answers in the place of PostgreSQL."""
    if connection.vendor != "postgresql":
        return False
    # It gives its clients process numbers of its own, by which they can cancel statements.
    server = asked(connection, "SELECT pg_backend_pid()")
    return bool(server != connection.connection.info.backend_pid)


def is_crowded(error: BaseException | None) -> bool:
    """Return whether an error says that too many sessions are in use."""
    return isinstance(error, Error) and any(text in str(error).lower() for text in CROWDED)
