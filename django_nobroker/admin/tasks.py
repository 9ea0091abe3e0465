"""The list of tasks and the page of each: counts, failure rate and run times."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from heapq import nlargest
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from django.contrib.admin.utils import quote
from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..models import SETTLED
from ..reports import task_history, task_stats
from ..reports.figures import duration, instant, moment, number
from ..reports.states import STATUS_FILTERS, Status
from ..reports.task_stats import TaskReport, TaskStats
from . import databases
from .changelist import scanning
from .display import cells
from .display.queue_rows import Figure
from .display.task_charts import charted

if TYPE_CHECKING:
    from .changelist.lists import JobListAdmin

PERIODS = {
    "hour": (gettext_lazy("Last hour"), timedelta(hours=1)),
    "day": (gettext_lazy("Last day"), timedelta(days=1)),
    "week": (gettext_lazy("Last week"), timedelta(weeks=1)),
}
SLOWEST = 5


def tasks_view(pages: JobListAdmin, request: HttpRequest, task: str | None) -> HttpResponse:
    """Show the figures of one task, or of all tasks."""
    pages.check_access(request)
    if task and "\0" in task:
        raise Http404
    now, period = datetime.now(UTC), request.GET.get("period", "")
    start = now - PERIODS[period][1] if period in PERIODS else None
    report = task_stats.report(databases.current(), scanning.scan_limit(request), task, start, now)
    tasks = {task: report.tasks.get(task, TaskStats())} if task else report.tasks
    depth = {scanning.DEPTH: "all"} if scanning.is_full_scan(request) else {}
    kept = {"period": period, **depth} if start else depth
    links = _Links(pages, depth, kept, report.since if start else None)
    context: dict[str, Any] = {
        "title": _("Task %(name)s") % {"name": task} if task else _("Tasks"),
        "sheets": [*pages.sheets, "nobroker/queues.css", "nobroker/charts.css"],
        "crumbs": [(links.page("tasks"), _("Tasks"))] if task else [],
        "rows": [_row(links, name, tasks[name]) for name in sorted(tasks)],
        "periods": links.periods(),
        "since": report.since and instant(report.since),
        "is_cut": report.is_cut,
        "is_pruned": not report.is_cut and report.since != start,
        "limit": number(scanning.LOOKED_THROUGH),
        "url_of_all": f"?{urlencode({**kept, scanning.DEPTH: 'all'})}",
    }
    if task and report.finished:
        intervals = task_history.intervals(report, start, now)
        context |= charted(intervals, [links.interval(task, one) for one in intervals])
        context["slowest"] = _slowest(pages, request, report)
    return pages.render(request, "task" if task else "tasks", context)


class _Links(NamedTuple):
    """Builds links that keep a page's period and scan limit."""

    pages: JobListAdmin
    # The query parameters for a list of jobs, and for another page of tasks.
    depth: dict[str, str]
    kept: dict[str, str]
    since: datetime | None

    def page(self, *address: str) -> str:
        return f"{self.pages.address(*address)}?{urlencode(self.kept)}".rstrip("?")

    def periods(self) -> list[tuple[Any, str, bool]]:
        """Return the label and URL of each period, and whether it is the current one."""
        queries = {
            label: {"period": name, **self.depth} for name, (label, _span) in PERIODS.items()
        }
        choices = [*queries.items(), (_("All"), self.depth)]
        return [(label, f"?{urlencode(query)}", query == self.kept) for label, query in choices]

    def state_query(self, task: str, state: str) -> str:
        since = {"since": self.since.isoformat()} if self.since and state in SETTLED else {}
        return urlencode({"task": task, "state": state, **since, **self.depth})

    def interval(self, task: str, interval: task_history.Interval) -> str:
        """Return the URL of an interval's jobs, or "" if it has none."""
        if not interval.stats.counts.total():
            return ""
        times = {"since": interval.start.isoformat(), "before": interval.end.isoformat()}
        query = urlencode({"task": task, **times, **self.depth})
        return f"{self.pages.address('changelist')}?{query}"


def _slowest(pages: JobListAdmin, request: HttpRequest, report: TaskReport) -> list[dict[str, Any]]:
    timed = ((job.run_time, job.pk) for job in report.finished if job.run_time is not None)
    times = {pk: seconds for seconds, pk in nlargest(SLOWEST, timed)}
    rows = pages.get_queryset(request).filter(pk__in=times)
    jobs = {job.pk: job for job in pages.read(request, rows)}
    return [
        {
            "job": jobs[pk],
            "url": pages.address("change", pk),
            "run_time": duration(seconds),
            "finished": moment(jobs[pk].finished_at, jobs[pk].now),
        }
        for pk, seconds in times.items()
        if pk in jobs
    ]


def _row(links: _Links, name: str, stats: TaskStats) -> dict[str, Any]:
    counts = [
        Figure(
            str(status.label),
            number(stats.counts[status]),
            "admin:nobroker_job_changelist",
            links.state_query(name, state),
            is_bad=status == Status.DEAD and stats.counts[status] > 0,
        )
        for status, state in zip(Status, STATUS_FILTERS, strict=True)
    ]
    share = stats.failure_rate
    rate = Figure(
        _("Failure rate"), "–" if share is None else f"{number(round(100 * share, 1), 1)}%"
    )
    median = duration(stats.run_time(50))
    total = duration(sum(stats.run_times) if stats.run_times else None)
    times = [
        Figure(_("Median"), median),
        Figure(_("95th percentile"), duration(stats.run_time(95))),
        Figure(_("Longest"), duration(stats.run_time(100))),
        Figure(_("Total"), total),
    ]
    return {
        "name": cells.breakable(name),
        "url": links.page("task", quote(name)),
        "overview": [
            *counts,
            rate,
            Figure(_("Median run time"), median),
            Figure(_("Total run time"), total),
        ],
        "sections": [
            (_("Jobs"), counts),
            (_("Failures"), [Figure(_("Failed attempts"), number(stats.failed_attempts)), rate]),
            (_("Run time"), times),
        ],
    }
