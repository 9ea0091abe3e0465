"""System checks of the database: its version, and server settings that break a guarantee."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core.checks import CheckMessage, Error, Info, Warning
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import Error as DatabaseError

from .. import conf
from . import database, dialect, is_tested
from .poolers import OWN, has_pooler, needed_sessions, pool_size

FLOORS = {
    "MariaDB": (10, 6),
    # 8.0.22 cannot alter a table that has UTC_TIMESTAMP as a default, so `migrate` fails.
    "MySQL": (8, 0, 25),
    "SQLite": (3, 35),
}


def check_databases(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the job database, if it is among the databases being checked."""
    if not databases or conf.problems():
        # Bad settings have a check of their own.
        return []
    alias = database()
    if alias not in databases:
        return []
    connection = connections[alias]
    try:
        return [*_version(connection), *_server(connection), *_sessions(connection)]
    except DatabaseError:
        # The database is unreachable. Django reports that itself when it matters.
        return []


def _version(connection: BaseDatabaseWrapper) -> list[CheckMessage]:
    if not is_tested(connection):
        return [
            Warning(
                f"django-nobroker is not tested on {connection.display_name}.",
                hint="It falls back to the ORM. Tested databases: PostgreSQL, MySQL, MariaDB, "
                "SQLite.",
                id="nobroker.W006",
            )
        ]
    floor = FLOORS.get(connection.display_name)
    found = connection.get_database_version()
    if floor is None or found >= floor:
        return []
    wanted = ".".join(map(str, floor))
    return [
        Error(
            f"{connection.display_name} {'.'.join(map(str, found))} is too old for "
            "django-nobroker.",
            hint=f"Upgrade to {connection.display_name} {wanted} or newer.",
            id="nobroker.E010",
        )
    ]


def _server(connection: BaseDatabaseWrapper) -> list[CheckMessage]:
    problems = dialect(connection).server_problems(connection)
    return [Warning(problem.message, hint=problem.hint, id=problem.id) for problem in problems]


def _sessions(connection: BaseDatabaseWrapper) -> list[CheckMessage]:
    """Return a note on the connections that a worker needs, if a pool may have too few."""
    found: list[CheckMessage] = []
    with_four = needed_sessions(4)
    if (size := pool_size(connection)) is not None:
        found.append(
            Info(
                f'The "pool" in OPTIONS allows up to {size} connections. Handlers in a worker use '
                f"up to 2 per concurrent job, plus 1: {with_four} with --concurrency 4.",
                hint='Set "max_size" to at least that number, or jobs will wait for connections.',
                id="nobroker.I001",
            )
        )
    if has_pooler(connection):
        found.append(
            Info(
                "The database is behind a pooler, such as PgBouncer. A worker process uses up to 2 "
                f"connections per concurrent job, plus {OWN + 1}: {OWN + with_four} with "
                "--concurrency 4.",
                hint="In session mode, allow that many pooler connections per process.",
                id="nobroker.I002",
            )
        )
    return found
