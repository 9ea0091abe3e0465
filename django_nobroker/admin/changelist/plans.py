"""What an action tells its list about the jobs that the user has confirmed.

An action's `Plan` is passed between requests in a signed form field. Its ranges of ids and finish
times exclude jobs that only began to match after the confirmation page was shown.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, NamedTuple

from django.core import signing
from django.db.models import Count, Max, Min
from django.http import HttpRequest

from ...db.clock import Now
from ...models import JobQuerySet
from ...models.membership import Among
from ...reports.errors import causes
from .. import staleness

FIELD = "plan"
SALT = "django_nobroker.admin.plans"
# Up to this many jobs are listed in a plan; a larger one repeats its search at each step.
MOST_IDS = 50_000
# The file type of each action that exports.
SUFFIXES = {"export": "json", "export_csv": "csv"}


class Sample(NamedTuple):
    """Of `total` jobs that may have a cause, only `read` were read, with ids up to `last_id`."""

    jobs: JobQuerySet
    total: int
    read: int
    last_id: int

    def estimate(self, found: int) -> int:
        """Scale a count in the sample up to all jobs."""
        return causes.estimate(found, self.read, self.total)


@dataclass(frozen=True, slots=True)
class Plan:
    """An operation on `count` jobs, and its progress."""

    operation: str
    count: int
    first_id: int
    last_id: int
    # When the first and the last of them ended, in ISO format; None unless all have ended.
    first_end: str | None = None
    last_end: str | None = None
    # May be empty for a large plan.
    ids: Sequence[int] = ()
    # The user's options, such as a delay; None until confirmed.
    chosen: Mapping[str, Any] | None = None
    # The last id processed, and the number of jobs changed so far.
    after: int = 0
    done: int = 0
    is_estimate: bool = False
    # The jobs that are cancelled because they wait for these, and when the first step began.
    doomed: int = 0
    begun: str = ""
    # The jobs that the project's code has cancelled: those among these, and those left out.
    unwanted: int = 0
    left_out: int = 0
    # When it was made: as in `staleness`, and by the database's clock in ISO format.
    shown_at: str = ""
    read_at: str = ""

    @property
    def skipped(self) -> int:
        """The number of jobs skipped because they had changed or were deleted."""
        return 0 if self.is_estimate else max(0, self.count - self.done)

    def signed(self) -> str:
        """Return the plan as a value for a form."""
        return signing.dumps(asdict(self), salt=SALT, compress=True)

    def narrowed(self, jobs: JobQuerySet) -> JobQuerySet:
        """Restrict `jobs` to those that could have matched when the plan was made."""
        jobs = jobs.filter(pk__gte=self.first_id, pk__lte=self.last_id)
        if self.ids:
            jobs = jobs.filter(Among(self.ids))
        if self.first_end is None or self.last_end is None:
            return jobs
        first, last = map(datetime.fromisoformat, (self.first_end, self.last_end))
        return jobs.filter(finished_at__gte=first, finished_at__lte=last)


def plan_for(operation: str, jobs: JobQuerySet) -> Plan:
    """Return the plan to do something to all these jobs."""
    found = jobs.order_by().aggregate(
        count=Count("pk"),
        ended=Count("finished_at"),
        first_id=Min("pk"),
        last_id=Max("pk"),
        first_end=Min("finished_at"),
        last_end=Max("finished_at"),
        read_at=Max(Now()),
    )
    found["read_at"] = found["read_at"].isoformat() if found["read_at"] else ""
    found["shown_at"] = staleness.now()
    have_all_ended = found.pop("ended") == found["count"] > 0
    for name in ("first_end", "last_end"):
        found[name] = found[name].isoformat() if have_all_ended else None
    for name in ("first_id", "last_id"):
        found[name] = found[name] or 0
    if found["count"] <= MOST_IDS:
        jobs = Plan(operation, **found).narrowed(jobs)
        found["ids"] = list(jobs.order_by("pk").values_list("pk", flat=True)[:MOST_IDS])
        # Jobs may have changed between the two queries.
        found["count"] = len(found["ids"])
    return Plan(operation, **found)


def plan_in(request: HttpRequest, field: str = FIELD) -> Plan | None:
    """Return the plan that came with a form, or None."""
    try:
        return Plan(**signing.loads(request.POST.get(field, ""), salt=SALT))
    except (signing.BadSignature, TypeError):
        return None
