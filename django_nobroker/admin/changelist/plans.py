"""The state of a bulk action: its jobs, their count, and its progress.

It is passed between requests in a signed form field. Ranges of ids and finish times exclude jobs
that only began to match after the confirmation page was shown.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from django.core import signing
from django.db.models import Count, Max, Min
from django.http import HttpRequest

FIELD = "plan"
SALT = "django_nobroker.admin.plans"
# Large enough for any search result: repeating a text search could find other jobs.
MOST_IDS = 5000


@dataclass(frozen=True, slots=True)
class Plan:
    """An operation on `count` jobs, and its progress."""

    operation: str
    count: int
    first_id: int
    last_id: int
    # When the first and the last of them ended, in ISO format; None for jobs that have not.
    first_end: str | None = None
    last_end: str | None = None
    # Empty if there are more than MOST_IDS jobs.
    ids: Sequence[int] = ()
    # The user's options, such as a delay; None until confirmed.
    chosen: Mapping[str, Any] | None = None
    # The last id processed, and the number of jobs changed so far.
    after: int = 0
    done: int = 0

    @property
    def skipped(self) -> int:
        """The number of jobs skipped because they had changed or were deleted."""
        return max(0, self.count - self.done)

    def signed(self) -> str:
        """Return the plan as a value for a form."""
        return signing.dumps(asdict(self), salt=SALT, compress=True)

    def narrowed(self, jobs: Any) -> Any:
        """Restrict `jobs` to those that could have matched when the plan was made."""
        jobs = jobs.filter(pk__gte=self.first_id, pk__lte=self.last_id)
        if self.ids:
            jobs = jobs.filter(pk__in=self.ids)
        if self.first_end is None or self.last_end is None:
            return jobs
        first, last = map(datetime.fromisoformat, (self.first_end, self.last_end))
        return jobs.filter(finished_at__gte=first, finished_at__lte=last)


def plan_for(operation: str, jobs: Any) -> Plan:
    """Return the plan to do something to all these jobs."""
    found = jobs.order_by().aggregate(
        count=Count("pk"),
        first_id=Min("pk"),
        last_id=Max("pk"),
        first_end=Min("finished_at"),
        last_end=Max("finished_at"),
    )
    for name in ("first_end", "last_end"):
        found[name] = found[name] and found[name].isoformat()
    for name in ("first_id", "last_id"):
        found[name] = found[name] or 0
    if found["count"] <= MOST_IDS:
        found["ids"] = list(jobs.order_by("pk").values_list("pk", flat=True)[:MOST_IDS])
    return Plan(operation, **found)


def plan_in(request: HttpRequest) -> Plan | None:
    """Return the plan that came with a form, or None."""
    try:
        return Plan(**signing.loads(request.POST.get(FIELD, ""), salt=SALT))
    except (signing.BadSignature, TypeError):
        return None
