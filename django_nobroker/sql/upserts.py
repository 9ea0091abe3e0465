"""An upsert that works on every database."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections
from django.db.models import Model, QuerySet


def upsert(
    table: QuerySet[Any],
    rows: Sequence[Model],
    *,
    key: Sequence[str],
    update: Sequence[str],
    batch_size: int | None = None,
) -> None:
    """Insert rows, or update some columns of those that exist. MySQL matches any unique key."""
    has_target = connections[table.db].features.supports_update_conflicts_with_target
    table.bulk_create(
        rows,
        batch_size=batch_size,
        update_conflicts=True,
        update_fields=update,
        unique_fields=key if has_target else None,
    )
