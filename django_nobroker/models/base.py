"""The base class of the app's models: a row is only ever read again from its own database."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db import models


class PinnedModel(models.Model):
    """A model whose instances ignore the router, which could send them to a lagging replica."""

    class Meta:
        abstract = True

    def refresh_from_db(
        self,
        using: str | None = None,
        fields: Iterable[str] | None = None,
        from_queryset: models.QuerySet[Any] | None = None,
    ) -> None:
        """Read the row again, or its deferred columns, from the database that it came from."""
        super().refresh_from_db(using or self._state.db, fields, from_queryset)
