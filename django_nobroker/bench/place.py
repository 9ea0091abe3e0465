"""The scratch database of a measurement, which is dropped even after an error."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import Error, connections

from .databases import Databases, databases
from .errors import Broken, Refused, Unreachable


class Place:
    """Creates scratch databases on the server of an alias.

    Raises Refused for an unsupported vendor.
    """

    def __init__(self, alias: str) -> None:
        # Use a copy, to leave the project's connection untouched.
        self._connection: Any = connections[alias].copy()
        found = databases(self._connection)
        if found is None:
            raise Refused(
                f"The database {alias!r} is of a kind that cannot be measured: "
                f"{self._connection.display_name}. PostgreSQL, MySQL, MariaDB and SQLite can; "
                "--database takes another alias of DATABASES."
            )
        self._databases: Databases = found
        self._alias = alias
        self.name = found.name_beside(self._connection, f"_nobroker_bench_{os.getpid()}")

    @contextmanager
    def made(self) -> Iterator[str]:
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
            raise Broken(
                f"The database {self.name} could not be dropped; do it by hand: {error}".rstrip()
            ) from error
        finally:
            self._connection.close()

    def _forbidden(self, error: Exception) -> str:
        user = self._connection.settings_dict["USER"] or "this process"
        names = f"{self.name.rpartition('_')[0]}_%"
        advice = self._databases.advice.format(user=user, names=names)
        return (
            f"{user} may not make the database {self.name}, which is to be measured instead of "
            f"{self._alias!r}: {str(error).strip()}. {advice} Or give another alias of DATABASES "
            "with --database."
        )
