"""Dead letters, counted by error."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db.models import Count, Max, Min

from ...models import JobQuerySet
from ..jobs.summaries import crash_note, summarized
from . import causes
from .causes import GROUP


def by_error(letters: JobQuerySet) -> Iterable[dict[str, Any]]:
    """Return a row for each queue, task and error class, the most frequent first.

    Each row has the masked error message of its newest job, any note on that error, and its causes.
    """
    groups = letters.order_by().values(*GROUP)
    found = groups.annotate(
        jobs=Count("pk"), first=Min("finished_at"), last=Max("finished_at"), newest=Max("pk")
    )
    rows = list(found.order_by("-jobs", *GROUP))
    newest = summarized(letters.filter(pk__in=[row["newest"] for row in rows]))
    errors = {
        job.pk: (job.summary.error_message, job.summary.error_details, crash_note(job))
        for job in newest
    }
    by_group = causes.by_group(letters)
    for row in rows:
        error = errors.get(row["newest"], ("", (), ""))
        row["error_message"], row["error_details"], row["error_note"] = error
        row["causes"] = [
            {"jobs": len(cause.ids), "example": max(cause.ids), "error_message": cause.text}
            for cause in by_group.get(tuple(row[name] for name in GROUP), ())
        ]
    return rows
