"""The changelist of all jobs, and the grouped view of failing ones."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django.contrib import admin
from django.contrib.admin.views.main import SEARCH_VAR
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..models import SETTLED, Job
from ..reports.states import DELAYED, FAILING, Status
from .action_log import log_view
from .changelist import actions
from .changelist.exporting import export
from .changelist.filters import ByAnyQueue, ByError, ByState, ByTask
from .changelist.groups import failing_view
from .changelist.lists import ListPages
from .detail.job_page import JobPage
from .display import cells
from .operations import RUN_NOW


@admin.register(Job)
class JobPages(ListPages, JobPage):
    """All jobs, newest first; ordered by finish time when filtered by a final state."""

    styles = ("lists", "job")
    list_display = ("job", "work", "shown_state", "priority", "tries", "when")
    list_filter = (ByState, ByAnyQueue, ByTask, ByError)
    ordering = ("-id",)
    actions = (actions.retry, actions.run_now, actions.cancel, actions.discard, export)

    def get_urls(self) -> list[URLPattern]:
        wrap = self.admin_site.admin_view
        return [
            path("failing/", wrap(self.failing_view), name="nobroker_job_failing"),
            path("log/", wrap(self.log_view), name="nobroker_job_log"),
            *super().get_urls(),
        ]

    def get_ordering(self, request: HttpRequest) -> Any:
        """Return the ordering that matches the index for the selected state."""
        is_settled = request.GET.get("state") in SETTLED
        return ("-finished_at", "-id") if is_settled else self.ordering

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Add "Run all now" for waiting jobs, and a link to the dead letters' text search."""
        waits = request.GET.get("state") in {DELAYED, FAILING, Status.SCHEDULED, Status.RETRYING}
        context: dict[str, Any] = {}
        if waits and self.has_retry_permission(request):
            context["for_all"] = RUN_NOW
        if word := request.GET.get(SEARCH_VAR):
            letters = self.address("changelist", model="deadletter")
            context["texts_url"] = f"{letters}?{urlencode({SEARCH_VAR: word})}"
        return super().changelist_view(request, {**context, **(extra_context or {})})

    def failing_view(self, request: HttpRequest) -> HttpResponse:
        """Show the jobs awaiting a retry, grouped by error."""
        return failing_view(self, request)

    def log_view(self, request: HttpRequest) -> HttpResponse:
        """Show what people did to jobs and queues."""
        return log_view(self, request)

    def search_help(self, request: HttpRequest) -> str:
        return _("A number, key or subject, whole. Payloads and errors are not searched here.")

    @admin.display(description=gettext_lazy("state"))
    def shown_state(self, job: Any) -> SafeString | str:
        """The status, with the progress of a running job or the last error of a failed one."""
        status = job.summary.status
        if status == Status.RUNNING and (job.progress is not None or job.progress_note):
            detail = cells.progress(job.progress, job.summary.progress_note)
        elif status in {Status.RETRYING, Status.DEAD, Status.CANCELLED} and (
            job.error_class or job.summary.error_message
        ):
            detail = cells.error(job)
        else:
            return cells.badge(status)
        return format_html("{}<br>{}", cells.badge(status), detail)
