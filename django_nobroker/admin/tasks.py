"""The list of tasks and the page of each: counts, failure rate and run times."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django.contrib.admin.utils import quote
from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from ..reports import task_stats
from ..reports.figures import duration, instant, number
from ..reports.states import STATUS_FILTERS, Status
from ..reports.task_stats import TaskStats
from . import databases
from .changelist import filters
from .display import cells
from .display.queue_rows import Figure
from .pages import BaseAdmin


def tasks_view(pages: BaseAdmin, request: HttpRequest, task: str | None) -> HttpResponse:
    """Show the figures of one task, or of all tasks."""
    pages.check_access(request)
    if task and "\0" in task:
        raise Http404
    report = task_stats.report(databases.current(), filters.scan_limit(request), task)
    tasks = {task: report.tasks.get(task, TaskStats())} if task else report.tasks
    depth = {filters.DEPTH: "all"} if filters.is_full_scan(request) else {}
    context: dict[str, Any] = {
        "title": _("Task %(name)s") % {"name": task} if task else _("Tasks"),
        "sheets": [*pages.sheets, "nobroker/queues.css"],
        "rows": [_row(pages, name, tasks[name], depth) for name in sorted(tasks)],
        "since": report.since and instant(report.since),
        "is_cut": report.is_cut,
        "limit": number(filters.LOOKED_THROUGH),
    }
    context["crumbs"] = [(pages.address("tasks"), _("Tasks"))] if task else []
    return pages.render(request, "task" if task else "tasks", context)


def _row(pages: BaseAdmin, name: str, stats: TaskStats, depth: dict[str, str]) -> dict[str, Any]:
    counts = [
        Figure(
            str(status.label),
            number(stats.counts[status]),
            "admin:nobroker_job_changelist",
            urlencode({"task": name, "state": state, **depth}),
            is_bad=status == Status.DEAD and stats.counts[status] > 0,
        )
        for status, state in zip(Status, STATUS_FILTERS, strict=True)
    ]
    share = stats.failure_rate
    rate = Figure(
        _("Failure rate"), "–" if share is None else f"{number(round(100 * share, 1), 1)}%"
    )
    median = duration(stats.run_time(50))
    times = [
        Figure(_("Median"), median),
        Figure(_("95th percentile"), duration(stats.run_time(95))),
        Figure(_("Longest"), duration(stats.run_time(100))),
    ]
    return {
        "name": cells.breakable(name),
        "url": f"{pages.address('task', quote(name))}?{urlencode(depth)}".rstrip("?"),
        "overview": [*counts, rate, Figure(_("Median run time"), median)],
        "sections": [
            (_("Jobs"), counts),
            (_("Failures"), [Figure(_("Failed attempts"), number(stats.failed_attempts)), rate]),
            (_("Run time"), times),
        ],
    }
