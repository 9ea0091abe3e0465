"""The scan window of a list: no page reads a million rows to find a few.

Indexed lookups cover the whole table. All others scan only the newest rows, and the page says so.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Q
from django.http import HttpRequest

from ...models import JobQuerySet

# Fetching this many scattered rows takes 0.1 s on MariaDB, and a third of that on PostgreSQL.
LOOKED_THROUGH = 10_000
# The query parameter that lifts the limit.
DEPTH = "depth"


def is_full_scan(request: HttpRequest) -> bool:
    """Return whether the request asks for a full scan."""
    return request.GET.get(DEPTH) == "all"


def scan_limit(request: HttpRequest) -> int | None:
    """Return the scan limit in rows, or None for no limit."""
    return None if is_full_scan(request) else LOOKED_THROUGH


def newest(jobs: JobQuerySet, most: int) -> Q | None:
    """Return the condition for the newest `most` of ordered jobs; None if there are no more."""
    ordering = [str(name) for name in jobs.query.order_by]
    name = ordering[0].removeprefix("-")
    after: list[Any] = list(jobs.values_list(name, "pk")[most : most + 1])
    if not after:
        return None
    [(value, pk)] = after
    if name != "finished_at":
        return Q(pk__gt=pk)
    # The range uses the index; the rest breaks ties by id.
    return Q(finished_at__gte=value) & (Q(finished_at__gt=value) | Q(pk__gt=pk))
