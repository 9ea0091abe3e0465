"""The first page: whether anything is wrong, since when, and where.

It shows queues and workers only to users who can open their own pages.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.translation import gettext as _

from ..clock import Now
from ..models import Job, JobOverview, QueueControl, Total, WorkerProcess
from ..reports import figures, health
from ..reports.health import backlogs
from ..reports.statistics import activity, periods, stats
from ..reports.statistics.stats import QueueOverview
from . import databases
from .display import charts
from .display.findings import Finding, Findings
from .display.queue_rows import failure_series
from .navigation import Bar
from .pages import BaseAdmin
from .queues import with_links

if TYPE_CHECKING:
    from .changelist.lists import JobListAdmin

PERIODS = {"hour": periods.HOUR, "day": periods.DAY_IN_QUARTER_HOURS}
EXAMPLE = {
    "code": """# settings.py
TASKS = {"default": {"BACKEND": "django_nobroker.backend.NobrokerBackend"}}

# shop/tasks.py
from django_nobroker import task

@task
def greet(name):
    print("Hello,", name)

# In a view or the shell:
greet.enqueue("Ann")""",
    "command": "python manage.py nobroker_work",
}


@admin.register(JobOverview)
class OverviewAdmin(BaseAdmin):
    """The overview's entry in the admin's index. The site's `JobAdmin` decides what it shows."""

    def get_urls(self) -> list[Any]:
        wrap = self.admin_site.admin_view
        return [
            path("", wrap(self.changelist_view), name="nobroker_joboverview_changelist"),
            # It refuses everyone, but projects' tests reverse it for each registered model.
            path("add/", wrap(self.add_view), name="nobroker_joboverview_add"),
        ]

    def has_module_permission(self, request: HttpRequest) -> bool:
        if not self.has_view_permission(request):
            return False
        return self.admin_site.get_model_admin(Job).has_module_permission(request)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return Bar(self.admin_site, request).visible(Job, "job_overview") is not None

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        self.check_access(request)
        pages: Any = self.admin_site.get_model_admin(Job)
        return overview_view(pages, request)


def overview_view(pages: JobListAdmin, request: HttpRequest) -> HttpResponse:
    """Show the findings, the activity of all queues, and the workers."""
    pages.check_access(request)
    checked = health.check(databases.current())
    context = {
        "title": _("Overview"),
        "crumbs": [],
        "sheets": [f"nobroker/{name}.css" for name in ("pages", "queues", "charts", "overview")],
        "as_of": figures.as_of_now(),
        "example": EXAMPLE,
        # If a migration is missing, the check says so, and nothing else can be read.
        **(_sections(pages, request, checked) if checked.can_enqueue else {"health": checked}),
    }
    return pages.render(request, "overview", context)


def _sections(pages: JobListAdmin, request: HttpRequest, checked: health.Health) -> dict[str, Any]:
    alias, bar = databases.current(), Bar(pages.admin_site, request)
    jobs = pages.get_queryset(request)
    workers = bar.visible(WorkerProcess, "workerprocess_changelist")
    findings = Findings(pages, request, datetime.now(UTC))
    rows = list(findings.of_tasks())
    context: dict[str, Any] = {
        "is_new": not jobs.exists() and not Total.objects.using(alias).exists(),
        "has_more": findings.has_more,
        "workers": None if workers is None else _workers(workers),
    }
    if bar.visible(QueueControl, "queuecontrol_changelist") is not None:
        facts = health.Facts(alias, depth=health.Depth.QUEUE_LIST)
        queues, found = facts.queues(), checked.findings
        if workers is None or workers.query.where or jobs.query.where:
            # The whole check names more jobs and workers than the list of queues does.
            found = health.find(facts)
        rows += findings.of_failing_queues(queues)
        rows += [
            findings.of_backlog(queue, is_stalled=queue.queue in checked.stalled)
            for queue in filter(backlogs.has_backlog, queues)
        ]
        context |= _activity(findings, _period(findings, rows, queues))
        context["health"] = with_links(pages, found)
    return {**context, "findings": rows}


def _period(findings: Findings, rows: Sequence[Finding], queues: Sequence[QueueOverview]) -> str:
    """Return the chosen period, or else the shortest that shows the latest change."""
    if (chosen := findings.request.GET.get("period", "")) in PERIODS:
        return chosen
    age = min((findings.now - row.began for row in rows), default=timedelta())
    return "hour" if age < timedelta(hours=1) and any(one.hour for one in queues) else "day"


def _activity(findings: Findings, name: str) -> dict[str, Any]:
    """Return the chart of all queues and its sums. An interval with failures links to those."""
    period, url = PERIODS[name], findings.jobs_url
    steps = activity.combined(databases.current(), period)
    urls = []
    for step in steps:
        start, end = step.begins, step.begins + timedelta(minutes=period.minutes)
        done = url(state="done", since=start, before=end) if step.done else ""
        urls.append(url(failed_since=start, failed_before=end) if step.failed else done)
    series = [
        *reversed(failure_series(steps)),
        charts.Series(_("done"), "done", [step.done for step in steps]),
    ]
    title = _("Attempts per minute") if name == "hour" else _("Attempts per 15 minutes")
    starts = [step.begins for step in steps]
    axis = charts.TimeAxis(starts, [figures.clock(start) for start in starts])
    whole = activity.total(steps)
    return {
        "period": name,
        "chart": charts.bars(title, axis, series, urls),
        "sums": [
            ("done", whole.done, _("done"), url(state="done", since=whole.begins)),
            ("failed", whole.failed, _("failed"), url(failed_since=whole.begins)),
            ("dead", whole.dead, _("of those died"), url(state="dead", since=whole.begins)),
        ],
    }


def _workers(workers: Any) -> dict[str, int]:
    """Count the workers in each state, and the slots of those that take jobs."""
    counts = dict.fromkeys(("online", "stopping", "gone", "slots", "running"), 0)
    # A worker's own count is as old as its last heartbeat.
    held = stats.held_by(workers.db)
    for worker in workers.annotate(now=Now()):
        state = stats.state_of(worker, worker.now)
        counts[state] += 1
        if state == "online" and not worker.is_http:
            counts["slots"] += worker.concurrency
            counts["running"] += min(held.get(worker.pk, stats.Holding()).count, worker.concurrency)
    return counts
