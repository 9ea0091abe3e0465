"""The set-up of a child process: points the database alias at the scratch database.

After `Scene()`, no connection, setting or router of the process leads to the project's database.
The benchmark writes nothing before that.
"""

from __future__ import annotations

import platform
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, version
from typing import Any

import django
from django.db import connections
from django.db.migrations.executor import MigrationExecutor
from django.test.utils import override_settings

from ... import __version__, conf, sql
from .children import Child

# Drivers whose distribution name differs from the module name.
DISTRIBUTIONS = {"MySQLdb": "mysqlclient"}
TASKS = {"default": {"BACKEND": "django_nobroker.backend.NobrokerBackend", "QUEUES": []}}


class Scene:
    """The scratch database of one measurement, under the project's alias."""

    def __init__(self, task: Mapping[str, Any]) -> None:
        self._task = dict(task)
        self.alias: str = task["alias"]
        self._enter()
        if task.get("is_new", True):
            self._make_tables()

    @property
    def connection(self) -> Any:
        """This thread's connection to the database."""
        return connections[self.alias]

    def start(self, work: str, **given: Any) -> Child:
        """Start another process in the same database."""
        return Child({**self._task, "work": work, "given": given, "is_new": False})

    def about(self) -> dict[str, Any]:
        """Return the versions in use, and warnings about unsafe server settings."""
        connection = self.connection
        problems = sql.dialect(connection).server_problems(connection)
        return {
            "versions": {
                "django_nobroker": __version__,
                "django": django.__version__,
                "python": platform.python_version(),
                "driver": driver_of(connection),
                "server": f"{connection.display_name} "
                + ".".join(map(str, connection.get_database_version())),
            },
            "warnings": [f"{problem.id}: {problem.message}" for problem in problems],
        }

    def close(self) -> None:
        """Close the connections of this thread."""
        connections.close_all()

    def _enter(self) -> None:
        # Connections opened during app loading point at the project's database.
        connections.close_all()
        before: Any = connections[self.alias]
        if hasattr(before, "close_pool"):
            before.close_pool()
        del connections[self.alias]
        connections.settings[self.alias]["NAME"] = self._task["name"]
        override_settings(
            DEBUG=False,
            DATABASE_ROUTERS=[],
            NOBROKER={
                "DATABASE": self.alias,
                "NOTIFY": conf.current().notify,
                **self._task.get("settings", {}),
            },
            TASKS=TASKS,
        ).enable()

    def _make_tables(self) -> None:
        executor = MigrationExecutor(self.connection)
        executor.migrate(executor.loader.graph.leaf_nodes("nobroker"))


def driver_of(connection: Any) -> str:
    """Return the name of the database driver, and its version where it has one of its own."""
    name = connection.Database.__name__.partition(".")[0]
    try:
        return f"{name} {version(DISTRIBUTIONS.get(name, name))}"
    except PackageNotFoundError:
        # Part of the standard library.
        return str(name)
