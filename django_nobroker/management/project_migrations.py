"""Tells a worker whether the code that it has loaded is ahead of the project's tables."""

from __future__ import annotations

import pkgutil
import zlib
from contextlib import suppress
from importlib import import_module

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, router
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader

from django_nobroker import sql

MAX_NAMED = 5


def checksum() -> str:
    """Return a checksum of the names of all migrations, without importing them, which is slow."""
    names: list[str] = []
    for app in apps.get_app_configs():
        package, _ = MigrationLoader.migrations_module(app.label)
        with suppress(ImportError, AttributeError):
            paths = import_module(package).__path__ if package else []
            names += [f"{app.label}.{module.name}" for module in pkgutil.iter_modules(paths)]
    return str(zlib.crc32(" ".join(sorted(names)).encode()))


def why_not_ready() -> str:
    """Return which migrations `migrate` would apply to the default database, or an empty string.

    Those of the job tables don't count, because jobs may be stored in another database.
    """
    connection = connections[DEFAULT_DB_ALIAS]
    if connection.settings_dict["ENGINE"] == "django.db.backends.dummy":
        return ""
    try:
        sql.open_connection(connection, lambda session: None)
        executor = MigrationExecutor(connection)
        plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
    except Exception as error:
        # The server may be down, or a deploy may be writing the files.
        connection.close()
        return f"The project's migrations cannot be checked: {error}"
    recorded = {label for label, _ in executor.loader.applied_migrations}
    labels = {migration.app_label for migration, _ in plan} - {"nobroker"}
    awaited = {label for label in labels if _is_awaited(label, recorded)}
    names = [str(migration) for migration, _ in plan if migration.app_label in awaited]
    listed = ", ".join(names[:MAX_NAMED]) + (" and others" if names[MAX_NAMED:] else "")
    return f"Migrations are not applied: {listed}. Run manage.py migrate." if names else ""


def _is_awaited(app_label: str, recorded: set[str]) -> bool:
    """`migrate` also records the apps that a router excludes, but nobody may ever run it here."""
    if app_label in recorded or _is_routed_to(DEFAULT_DB_ALIAS, app_label):
        return True
    # Outside a tenant's schema, django-tenants routes the tenants' apps to no database.
    return bool(recorded) and not any(_is_routed_to(alias, app_label) for alias in connections)


def _is_routed_to(alias: str, app_label: str) -> bool:
    if models := list(apps.get_app_config(app_label).get_models()):
        return any(router.allow_migrate_model(alias, model) for model in models)
    return router.allow_migrate(alias, app_label)
