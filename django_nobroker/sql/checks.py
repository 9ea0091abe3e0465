"""System checks of the database: its version, and server settings that break a guarantee."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.core.checks import CheckMessage, Error, Info, Warning
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import Error as DatabaseError

from .. import conf
from ..tasks.databases import job_databases
from . import dialect, is_tested
from .poolers import OWN, has_pooler, needed_sessions, pool_size
from .refusals import foreign_keys_to_jobs

FLOORS = {
    "MariaDB": (10, 6),
    # 8.0.22 cannot alter a table that has UTC_TIMESTAMP as a default, so `migrate` fails.
    "MySQL": (8, 0, 25),
    "SQLite": (3, 35),
}
LOOKALIKES = ("TiDB", "Vitess", "PlanetScale")


def check_foreign_keys(**kwargs: Any) -> list[CheckMessage]:
    """Return a warning for each foreign key that keeps jobs from being deleted."""
    return [
        Warning(
            "A foreign key to Job keeps workers from deleting old jobs, and the admin from "
            "discarding them. Jobs are deleted in SQL, which ignores on_delete.",
            hint="Link the job to the object with using(subject=obj), or store the job's ID in a "
            "BigIntegerField.",
            obj=field,
            id="nobroker.W010",
        )
        for field in foreign_keys_to_jobs()
    ]


def check_databases(databases: Sequence[str] | None = None, **kwargs: Any) -> list[CheckMessage]:
    """Check the job databases that are among those being checked, and name the others."""
    if not databases or conf.problems():
        # Bad settings have a check of their own.
        return []
    aliases = job_databases()
    has_several = len(aliases) > 1
    found: list[CheckMessage] = []
    for alias in aliases:
        reason = f"Run manage.py check --database {' --database '.join(aliases)}."
        if alias in databases:
            try:
                found += _check(alias, obj=alias if has_several else None)
                continue
            except DatabaseError as error:
                reason = f"It cannot be used: {str(error).strip()}"
        # If the only database is unreachable, Django reports that itself when it matters.
        if has_several:
            text = f"The job database {alias!r} was not checked."
            found.append(Info(text, hint=reason, id="nobroker.I003"))
    return found


def _check(alias: str, obj: str | None) -> list[CheckMessage]:
    connection = connections[alias]
    connection.ensure_connection()
    found = [*_version(connection), *_server(connection), *_sessions(connection)]
    for message in found:
        message.obj = obj
    return found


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
    # These servers speak MySQL's protocol, so Django takes them for MySQL.
    server = getattr(connection, "mysql_server_info", "").lower()
    if names := [name for name in LOOKALIKES if name.lower() in server]:
        return [
            Warning(
                f"django-nobroker is not tested on {names[0]}. Jobs may fail or run twice.",
                hint="Keep the jobs on PostgreSQL, MySQL or MariaDB, with NOBROKER['DATABASE'].",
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
