"""Dead letters and currently failing jobs, grouped by error.

A group's jobs share queue, task and error class. A group and each of its causes link to their list,
and have buttons for bulk actions. Groups are counted by the database; causes may be estimated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from django.db.models import Case, Count, F, Max, Min, When
from django.http import HttpRequest, HttpResponse
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from ... import sql
from ...clock import Now
from ...fields import UTCDateTimeField
from ...models import BLOCKED_OFFSET, BLOCKED_TIME
from ...reports import causes
from ...reports.access import may
from ...reports.figures import Moment, about, number
from ...reports.states import Status, matching
from ..display import cells
from ..display.charts import sparkline
from ..operations import CANCEL, DISCARD, RETRY, RUN_NOW
from . import filters
from .filters import DEPTH

if TYPE_CHECKING:
    from .lists import JobListAdmin

# The query splits the whole time range into SLOTS buckets. A group's chart merges the buckets that
# it spans into at most BARS bars.
SLOTS = 240
BARS = 24
# Maximum rows per page; the smallest groups are omitted.
MOST_GROUPS = 200
# The page of dead letters covers the newest N.
MOST_LETTERS = 100_000


class Row(NamedTuple):
    """A cause as the page shows it: its text and count, its list, and one of its jobs."""

    text: str
    figure: str
    query: str
    newest: int


@dataclass(kw_only=True)
class Group:
    """A snapshot of the jobs with the same queue, task and error class."""

    queue: str
    task: str
    error_class: str
    first: datetime
    last: datetime
    now: datetime
    # The newest job's id.
    newest: int = 0
    causes: list[Row] = field(default_factory=list)
    # Whether the counts of its causes come from a sample.
    is_estimate: bool = False

    @property
    def sole_cause(self) -> Row | None:
        """The cause that all its jobs have, if any."""
        return self.causes[0] if len(self.causes) == 1 and not self.is_estimate else None

    @property
    def error(self) -> SafeString:
        """The error class, or "None" if it is unknown."""
        return cells.breakable(self.error_class or _("None"))

    @property
    def work(self) -> SafeString:
        """The task or handler, and the queue."""
        return cells.two_lines(cells.work(self.task, self.queue), self.queue)

    @property
    def begin(self) -> SafeString:
        """When the first of them died, or is due."""
        return cells.when(Moment(self.first, self.now))

    @property
    def end(self) -> SafeString:
        """When the last of them died, or is due."""
        return cells.when(Moment(self.last, self.now))

    @property
    def query(self) -> str:
        """The query string that filters the changelist to this group."""
        return urlencode({"queue": self.queue, "task": self.task, "error": self.error_class})


@dataclass(kw_only=True)
class DeadGroup(Group):
    """Dead letters, with how many died in each period."""

    slots: Counter[int] = field(default_factory=Counter)

    @property
    def count(self) -> int:
        """How many there are."""
        return self.slots.total()

    @property
    def bars(self) -> list[int]:
        """The counts per bar, from the group's first bucket to its last."""
        begin = min(self.slots)
        length = max(self.slots) + 1 - begin
        bars = [0] * min(BARS, length)
        for slot, count in self.slots.items():
            bars[(slot - begin) * len(bars) // length] += count
        return bars

    @property
    def spark(self) -> SafeString:
        """A sparkline of when they died, with a text alternative."""
        params = {"counts": ", ".join(map(str, self.bars))}
        return sparkline(self.bars, _("Dead letters over time: %(counts)s") % params)


@dataclass(kw_only=True)
class FailingGroup(Group):
    """Jobs that wait for another attempt."""

    count: int


def dead_view(pages: JobListAdmin, request: HttpRequest) -> HttpResponse:
    """Show the dead letters in groups, the largest first."""
    pages.check_access(request)
    dead: Any = pages.get_queryset(request)
    whole = dead.order_by().aggregate(count=Count("pk"))["count"]
    is_cut = whole > MOST_LETTERS and not filters.is_full_scan(request)
    if is_cut and (condition := filters.newest(dead, MOST_LETTERS)):
        dead = dead.filter(condition)
    context = {
        "title": _("Dead letters by error"),
        "tools": [(pages.address("failing", model="job"), _("Retries by error"))],
        "whole": whole,
        "whole_in_digits": number(whole),
        "is_cut": is_cut,
        "looked_through": number(MOST_LETTERS),
        "buttons": [(RETRY, _("Retry all")), (DISCARD, _("Discard all"))],
        # Otherwise the list of a group, and its actions, would cover fewer jobs than this page.
        "needs_full_scan": whole > filters.LOOKED_THROUGH,
    }
    return _show(pages, request, "dead_groups", dead, grouped(dead), context)


def failing_view(pages: JobListAdmin, request: HttpRequest) -> HttpResponse:
    """Show the jobs awaiting a retry, grouped by error, the largest group first."""
    pages.check_access(request)
    jobs: Any = pages.get_queryset(request)
    found = matching(jobs.db, Status.RETRYING, filters.scan_limit(request))
    jobs = jobs.filter(found.condition)
    groups = waiting(jobs)
    whole = sum(group.count for group in groups)
    context = {
        "title": _("Retries by error"),
        "tools": [(pages.address("groups", model="deadletter"), _("Dead letters by error"))],
        "whole": whole,
        "whole_in_digits": number(whole),
        "is_cut": found.is_cut,
        "looked_through": number(filters.LOOKED_THROUGH),
        "buttons": [(RUN_NOW, _("Run all now")), (CANCEL, _("Cancel all"))],
        "state": Status.RETRYING.value,
    }
    return _show(pages, request, "failing", jobs, groups, context)


def _show(
    pages: JobListAdmin,
    request: HttpRequest,
    template: str,
    jobs: Any,
    groups: Sequence[DeadGroup | FailingGroup],
    context: dict[str, Any],
) -> HttpResponse:
    shown = groups[:MOST_GROUPS]
    found = causes.by_group(jobs, None if filters.is_full_scan(request) else causes.SAMPLE)
    for group in shown:
        _add_causes(group, found.get((group.queue, group.task, group.error_class), []))
    # Links to the changelist keep this page's scan limit.
    kept = {"state": context.get("state"), DEPTH: request.GET.get(DEPTH)}
    given = {
        "list_url": pages.address("changelist"),
        "kept": urlencode({name: value for name, value in kept.items() if value}),
        "groups": shown,
        "left_out": len(groups) - len(shown),
        "has_estimates": any(group.is_estimate for group in shown),
        "url_of_all": f"?{urlencode({DEPTH: 'all'})}",
        "buttons": [each for each in context["buttons"] if may(request, each[0].permission)],
    }
    return pages.render(request, template, {**context, **given})


def _add_causes(group: DeadGroup | FailingGroup, found: list[causes.Cause]) -> None:
    """Add a row for each of the largest causes, and one for all others."""
    read = sum(len(cause.ids) for cause in found)
    group.is_estimate = read < group.count
    shown = found[: causes.MOST_SHOWN]
    rows = [(cause.text or _("No message"), cause.key, cause.ids) for cause in shown]
    if others := [pk for cause in found[len(shown) :] for pk in cause.ids]:
        rows.append((_("Other causes"), ".".join(["not", *(one.key for one in shown)]), others))
    for text, key, ids in rows:
        count = causes.estimate(len(ids), read, group.count)
        figure = about(count) if group.is_estimate else number(count)
        group.causes.append(Row(text, figure, f"{group.query}&cause={key}", max(ids)))


def grouped(dead: Any) -> list[DeadGroup]:
    """Return the groups of these dead letters, the largest first."""
    oldest = dead.order_by("finished_at", "pk").annotate(now=Now())
    groups: dict[tuple[str, str, str], DeadGroup] = {}
    for first, now in oldest.values_list("finished_at", "now")[:1]:
        seconds = max(1, ceil((now - first).total_seconds() / SLOTS))
        for part in sql.dead_groups(dead, first, seconds):
            new = DeadGroup(
                queue=part.queue,
                task=part.task,
                error_class=part.error_class,
                first=part.first,
                last=part.last,
                now=now,
            )
            group = groups.setdefault((part.queue, part.task, part.error_class), new)
            group.first, group.last = min(group.first, part.first), max(group.last, part.last)
            group.newest = max(group.newest, part.newest)
            group.slots[part.slot] += part.number
    return sorted(groups.values(), key=lambda group: (-group.count, group.queue, group.task))


def waiting(jobs: Any) -> list[FailingGroup]:
    """Return the groups of these jobs, which wait for another attempt; the largest first."""
    columns = ("queue", "task", "error_class")
    figures = {"count": Count("pk"), "newest": Max("pk")}
    due = Case(
        When(available_at__gte=BLOCKED_TIME, then=F("available_at") - BLOCKED_OFFSET),
        default="available_at",
        output_field=UTCDateTimeField(),
    )
    times = {"first": Min(due), "last": Max(due), "now": Max(Now())}
    found = jobs.order_by().values(*columns).annotate(**figures, **times)
    return [FailingGroup(**row) for row in found.order_by("-count", "queue", "task")]
