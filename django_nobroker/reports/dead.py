"""Dead letters, counted by error."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db.models import Count, Max, Min

from ..models import JobQuerySet

GROUP = ("queue", "task", "error_class")


def by_error(letters: JobQuerySet) -> Iterable[dict[str, Any]]:
    """Return a row for each queue, task and error class, the most frequent first."""
    groups = letters.order_by().values(*GROUP)
    found = groups.annotate(
        jobs=Count("pk"), first=Min("finished_at"), last=Max("finished_at"), newest=Max("pk")
    )
    rows: Iterable[dict[str, Any]] = found.order_by("-jobs", *GROUP)
    return rows
