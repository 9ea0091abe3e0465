"""The job database that a request is about. `routing` selects it from the URL."""

from __future__ import annotations

from .. import sql
from ..reports.access import viewed


def current() -> str:
    """Return the alias of the database that this request is about."""
    return sql.database(viewed.get())


def prefix(alias: str | None = None) -> str:
    """Return what marks a database in URLs and in the log's object IDs; "" for the main one."""
    alias = alias or current()
    return "" if alias == sql.database() else f"@{alias}/"
