"""Decides whether a request may see or change jobs.

With django-tenants, each tenant has its own superusers while the job table is shared. Permissions
granted in a tenant's schema therefore give no access to it.
"""

from __future__ import annotations

from contextvars import ContextVar

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections
from django.http import HttpRequest

from .. import sql

# The job database that the current request is about; None for the main one.
viewed: ContextVar[str | None] = ContextVar("viewed", default=None)


def may(request: HttpRequest, permission: str, database: str | None = None) -> bool:
    """Return whether the request's user has a permission of this app, such as `retry_job`."""
    # There is no user without AuthenticationMiddleware.
    if not hasattr(request, "user") or is_hidden(sql.database(database or viewed.get())):
        return False
    return request.user.has_perm(f"nobroker.{permission}")


def is_hidden(database: str) -> bool:
    """Return whether a tenant is active, and the job table of this database is not its own."""
    alias = getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    if getattr(connections[alias], "schema_name", public) == public:
        return False
    packages = {app.partition(".")[0] for app in getattr(settings, "TENANT_APPS", ())}
    return "django_nobroker" not in packages or database != alias
