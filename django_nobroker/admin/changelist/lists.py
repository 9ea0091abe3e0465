"""The base of the job changelists: columns, search, filters and counts.

A list sorts only by an index, and counts only the rows in its scan window.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.utils import quote
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import BadRequest, PermissionDenied
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.text import capfirst
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from ...models import Job
from ...reports.figures import Moment
from ...reports.states import Status
from ...reports.summaries import summarized
from ..detail import way_back
from ..display import cells
from ..operations import CANCEL, DISCARD, RETRY
from ..pages import QueuePages, may, sees_secrets
from .change_list import JobList
from .searching import whole_number_in


class ListPages(QueuePages):
    """A list of jobs."""

    change_list_template = "admin/nobroker/job_list.html"
    styles: Sequence[str] = ("lists",)
    list_display_links = None
    sortable_by = ()
    list_per_page = 50
    # Only enables the search box; `JobList` does the searching.
    search_fields = ("pk",)
    show_facets = admin.ShowFacets.NEVER
    # Whether an index can count all its jobs, and whether it searches payloads and errors.
    counts_all = False
    searches_texts = False

    def get_urls(self) -> list[URLPattern]:
        """Exempt the changelist from ATOMIC_REQUESTS, so that bulk actions commit per batch.

        Otherwise a step would block workers until it ends, and on SQLite all writers.
        """
        urls: list[URLPattern] = super().get_urls()
        for url in urls:
            if str(url.name).endswith("_changelist"):
                for alias in connections:
                    transaction.non_atomic_requests(alias)(url.callback)
        return urls

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return JobList

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        """Set the search help text, which may depend on the user."""
        found = super().get_changelist_instance(request)
        found.search_help_text = self.search_help(request)
        return found

    def search_help(self, request: HttpRequest) -> str:
        """Return the help text of the search box."""
        return gettext("Search by exact ID, key or subject.")

    def get_search_results(
        self, request: HttpRequest, queryset: Any, search_term: str
    ) -> tuple[Any, bool]:
        return queryset, False

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list. Raise PermissionDenied for a forbidden action instead of ignoring it."""
        asked = set(request.POST.getlist("action")) - {""}
        if not self.has_view_permission(request) or asked - set(self.get_actions(request)):
            raise PermissionDenied
        if None in map(whole_number_in, request.POST.getlist(ACTION_CHECKBOX_NAME)):
            raise BadRequest("The selection contains an invalid job ID.")
        context = {"title": capfirst(self.opts.verbose_name_plural), "tools": self.tools()}
        return super().changelist_view(request, {**context, **(extra_context or {})})

    def tools(self) -> list[tuple[str, str]]:
        """Return (URL, label) pairs for the related views."""
        return [
            (self.address("failing", model="job"), gettext("Retries by error")),
            (self.address("tasks", model="job"), gettext("Tasks")),
            (self.address("log", model="job"), gettext("Activity log")),
        ]

    def has_retry_permission(self, request: HttpRequest) -> bool:
        """Return whether this user may run jobs again."""
        return may(request, RETRY.permission)

    def has_cancel_permission(self, request: HttpRequest) -> bool:
        """Return whether this user may cancel jobs."""
        return may(request, CANCEL.permission)

    def has_discard_permission(self, request: HttpRequest) -> bool:
        """Return whether this user may delete jobs that have ended."""
        return may(request, DISCARD.permission)

    def read(self, request: HttpRequest, rows: Any) -> Any:
        """Fetch the rows of a page, without their large columns."""
        jobs = list(summarized(rows, with_secrets=sees_secrets(request)))
        for job in jobs:
            job.way_back = way_back.from_list(request, str(self.opts.model_name))
        return jobs

    @admin.display(description=_("job"))
    def job(self, job: Any) -> SafeString:
        """The number, as a link to the job's page, and the key."""
        url = self.address("change", job.pk, model="job") + job.way_back
        link = format_html('<a href="{}">{}</a>', url, job.pk)
        return cells.two_lines(link, job.job_id) if job.job_id else link

    @admin.display(description=_("task or handler"))
    def work(self, job: Any) -> SafeString:
        """The task or handler, the masked arguments, and the queue."""
        name = cells.work(job.task, job.queue)
        if job.task:
            url = self.address("task", quote(job.task), model="job")
            name = format_html('<a href="{}">{}</a>', url, name)
        call = format_html(
            '{} <code class="nobroker-arguments">{}</code>', name, job.summary.arguments
        )
        return cells.two_lines(call, job.queue)

    @admin.display(description=_("attempts"))
    def tries(self, job: Job) -> str:
        """Attempts used and allowed."""
        return cells.live("attempts", job.pk, f"{job.attempts}/{job.max_attempts}")

    @admin.display(description=_("due or finished"))
    def when(self, job: Any) -> SafeString:
        """The finish or due time, absolute and relative to the database's clock."""
        moment = Moment(job.finished_at or job.available_at, job.now)
        is_blocked = job.summary.status == Status.BLOCKED
        return cells.live("when", job.pk, "–" if is_blocked else cells.when(moment))
