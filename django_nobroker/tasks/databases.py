"""The databases that hold jobs: the main one, and those that backends in TASKS name."""

from __future__ import annotations

from collections.abc import Mapping

from django.db import connections
from django.utils.module_loading import import_string

from .. import sql
from . import SUPPORTED
from .backends import is_ours


def job_databases() -> list[str]:
    """Return one alias for each database that holds jobs, the main one first."""
    aliases = [sql.database()]
    for alias in _by_backend().values():
        if not any(is_same_database(alias, other) for other in aliases):
            aliases.append(alias)
    return aliases


def backends_name_databases() -> bool:
    """Return whether there may be several job databases, without asking the routers."""
    return bool(_by_backend())


def default_database() -> str:
    """Return the database of tasks that use the default backend."""
    return _by_backend().get("default", sql.database())


def is_same_database(first: str, second: str) -> bool:
    """Return whether two aliases are connections to the same tables, judging by DATABASES."""
    return first == second or _address(first) == _address(second)


def _address(alias: str) -> list[object]:
    entry = connections.settings.get(alias, {})
    # On PostgreSQL, these options can choose the server and the schema.
    options = [entry.get("OPTIONS", {}).get(key) for key in ("service", "options")]
    return [*(entry.get(key) for key in ("HOST", "PORT", "NAME")), *options]


def _by_backend() -> dict[str, str]:
    if not SUPPORTED:
        return {}
    from .framework import task_backends

    # Other backends are not instantiated: some connect to their broker.
    return {
        alias: database
        for alias, entry in task_backends.settings.items()
        if isinstance(options := entry.get("OPTIONS"), Mapping)
        and isinstance(database := options.get("DATABASE") or None, str)
        and is_ours(import_string(entry["BACKEND"]))
    }
