"""How many jobs a page reads. No page reads a million rows to find a few.

Indexed lookups cover the whole table. All others scan only the newest rows, the scan window, and
the page says so.
"""

from __future__ import annotations

from typing import Any

from django.db.models import Q
from django.http import HttpRequest

from ...models import SETTLED, JobQuerySet
from ...reports.jobs.states import stored_as

# Fetching this many scattered rows takes 0.1 s on MariaDB, and a third of that on PostgreSQL.
LOOKED_THROUGH = 10_000
# The query parameter that lifts the limit.
DEPTH = "depth"
# Arguments and errors are masked before they are searched: those of N jobs, and in a full scan.
MASKED = 1000
MOST_MASKED = 20_000
# A request stops reading errors after N seconds, which leaves time for its page or its action.
READ_SECONDS = 5.0


def is_full_scan(request: HttpRequest) -> bool:
    """Return whether the request asks for a full scan."""
    return request.GET.get(DEPTH) == "all"


def scan_limit(request: HttpRequest) -> int | None:
    """Return the scan limit in rows, or None for no limit."""
    return None if is_full_scan(request) else LOOKED_THROUGH


def newest(jobs: JobQuerySet, most: int) -> Q | None:
    """Return the condition for the newest `most` of ordered jobs; None if there are no more."""
    name = "finished_at" if jobs.query.order_by[0] == "-finished_at" else "pk"
    after: list[Any] = list(jobs.values_list(name, "pk")[most : most + 1])
    if not after:
        return None
    [(value, pk)] = after
    return _finished_after(value, pk) if name == "finished_at" else Q(pk__gt=pk)


def newest_finished(jobs: JobQuerySet, most: int) -> Q | None:
    """Like `newest`, for jobs in several final states. Their index orders only one at a time."""
    ends: list[Any] = []
    for state in SETTLED:
        ends += jobs.filter(stored_as([state])).values_list("finished_at", "pk")[: most + 1]
    return _finished_after(*sorted(ends, reverse=True)[most]) if len(ends) > most else None


def _finished_after(time: Any, pk: int) -> Q:
    # The range uses the index; the rest breaks ties by id.
    return Q(finished_at__gte=time) & (Q(finished_at__gt=time) | Q(pk__gt=pk))
