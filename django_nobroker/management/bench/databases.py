"""Creates and drops scratch databases on the project's database server.

Only databases named by `name_beside` are touched.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from .errors import MeasurementFailed, Refused, Unreachable

# Suffixes of SQLite's auxiliary files.
COMPANIONS = ("-wal", "-shm", "-journal")


class Databases:
    """The databases of one kind of server."""

    # Whether a database is a file, and needs no server to make it.
    in_files = False
    # Maximum length of a database name, in bytes.
    longest_name = 63
    # Hint for a user who may not create databases. Formatted with {user} and the pattern {names}.
    advice = ""

    def name_beside(self, connection: BaseDatabaseWrapper, suffix: str) -> str:
        """Return a scratch database name derived from this connection's NAME."""
        own = str(connection.settings_dict["NAME"] or "default")
        room = self.longest_name - len(suffix)
        return own.encode()[:room].decode(errors="ignore") + suffix

    def create(self, connection: BaseDatabaseWrapper, name: str) -> None:
        """Make an empty database; raises a database error or OSError if that is not allowed."""
        self._execute(connection, f"CREATE DATABASE {connection.ops.quote_name(name)}")

    def drop(self, connection: BaseDatabaseWrapper, name: str) -> None:
        """Drop a database if it exists, even with open connections."""
        self._execute(connection, f"DROP DATABASE IF EXISTS {connection.ops.quote_name(name)}")

    def _execute(self, connection: BaseDatabaseWrapper, statement: str) -> None:
        with connection.cursor() as cursor:
            cursor.execute(statement)


class PostgreSQLDatabases(Databases):
    """Databases of a PostgreSQL server."""

    advice = "ALTER ROLE {user} CREATEDB grants that permission."

    def create(self, connection: BaseDatabaseWrapper, name: str) -> None:
        # template1 may contain user tables, and cannot be copied while it is in use.
        quoted = connection.ops.quote_name(name)
        self._execute(connection, f"CREATE DATABASE {quoted} TEMPLATE template0")

    def drop(self, connection: BaseDatabaseWrapper, name: str) -> None:
        quoted = connection.ops.quote_name(name)
        self._execute(connection, f"DROP DATABASE IF EXISTS {quoted} WITH (FORCE)")


class MySQLDatabases(Databases):
    """Databases of a MySQL or MariaDB server."""

    advice = "GRANT ALL ON `{names}`.* TO {user} grants that permission."

    def create(self, connection: BaseDatabaseWrapper, name: str) -> None:
        quoted = connection.ops.quote_name(name)
        self._execute(connection, f"CREATE DATABASE {quoted} CHARACTER SET utf8mb4")


class SQLiteDatabases(Databases):
    """Files next to the project's database, or in the temp directory if that is in memory."""

    in_files = True
    longest_name = 200
    advice = "The directory must be writable."

    def name_beside(self, connection: Any, suffix: str) -> str:
        name = str(connection.settings_dict["NAME"])
        if connection.is_in_memory_db() or name.startswith("file:"):
            return str(Path(tempfile.gettempdir()) / f"memory{suffix}.sqlite3")
        own = Path(name).absolute()
        return str(own.with_name(f"{own.stem}{suffix}.sqlite3"))

    def create(self, connection: BaseDatabaseWrapper, name: str) -> None:
        # Fail if the file exists: it is not ours.
        os.close(os.open(name, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))

    def drop(self, connection: BaseDatabaseWrapper, name: str) -> None:
        for part in ("", *COMPANIONS):
            Path(f"{name}{part}").unlink(missing_ok=True)


_DATABASES: dict[str, Databases] = {
    "postgresql": PostgreSQLDatabases(),
    "mysql": MySQLDatabases(),
    "sqlite": SQLiteDatabases(),
}


def databases(connection: BaseDatabaseWrapper) -> Databases | None:
    """Return the implementation for this connection's vendor, or None if unsupported."""
    return _DATABASES.get(connection.vendor)


class ScratchDatabase:
    """Creates scratch databases on the server of an alias.

    Raises Refused for an unsupported vendor.
    """

    def __init__(self, alias: str) -> None:
        # Use a copy, to leave the project's connection untouched.
        self._connection: Any = connections[alias].copy()
        found = databases(self._connection)
        if found is None:
            raise Refused(
                f"The database {alias!r} cannot be measured, because its backend is not supported: "
                f"{self._connection.display_name}. Use --database to choose a PostgreSQL, MySQL, "
                "MariaDB or SQLite alias."
            )
        self._databases: Databases = found
        self._alias = alias
        self.name = found.name_beside(self._connection, f"_nobroker_bench_{os.getpid()}")

    @contextmanager
    def created(self) -> Iterator[str]:
        """Create the database, yield its name, and drop it on exit."""
        self._create()
        try:
            yield self.name
        finally:
            self._drop()

    def _create(self) -> None:
        try:
            self._reach()
            self._databases.create(self._connection, self.name)
        except (Error, OSError) as error:
            raise Refused(self._forbidden(error)) from error
        finally:
            self._connection.close()

    def _reach(self) -> None:
        if self._databases.in_files:
            return
        try:
            self._connection.ensure_connection()
        except Error as error:
            raise Unreachable(
                f"The database {self._alias!r} cannot be reached: {error}".rstrip()
            ) from error

    def _drop(self) -> None:
        try:
            self._databases.drop(self._connection, self.name)
        except (Error, OSError) as error:
            raise MeasurementFailed(
                f"The database {self.name} could not be dropped; drop it manually: {error}".rstrip()
            ) from error
        finally:
            self._connection.close()

    def _forbidden(self, error: Exception) -> str:
        user = self._connection.settings_dict["USER"] or "this process"
        names = f"{self.name.rpartition('_')[0]}_%"
        advice = self._databases.advice.format(user=user, names=names)
        return (
            f"{user} is not allowed to create the database {self.name}, which the benchmark uses "
            f"instead of {self._alias!r}: {str(error).strip()}. {advice} Or choose another alias "
            "with --database."
        )
