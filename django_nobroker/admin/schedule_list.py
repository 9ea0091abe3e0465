"""The list of periodic jobs: its columns and filters. A site may have one for each customer."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django.contrib import admin, messages
from django.db.models import Q, QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.html import format_html
from django.utils.text import Truncator
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..models import Schedule
from ..output.texts import JobTexts
from ..reports import formatting
from ..reports.formatting import Moment
from ..reports.jobs.states import Status
from . import databases
from .base import BaseAdmin
from .display import cells

MOST_TASKS = 50
STATUSES = {
    "active": (gettext_lazy("Active"), Q(next_at__isnull=False)),
    "paused": (gettext_lazy("Paused"), Q(paused_at__isnull=False)),
    "finished": (gettext_lazy("Finished"), Q(next_at__isnull=True, paused_at__isnull=True)),
}


class ByStatus(admin.SimpleListFilter):
    """By whether a schedule has a next slot, or why not."""

    title = gettext_lazy("status")
    parameter_name = "status"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, Any]]:
        return [(name, status[0]) for name, status in STATUSES.items()]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Schedule]) -> QuerySet[Schedule]:
        """Select nothing for an invalid value. Without the filter, an action would reach all."""
        chosen = self.value()
        if chosen is None:
            return queryset
        if chosen not in STATUSES:
            return queryset.none()
        return queryset.filter(STATUSES[chosen][1])


class ByTask(admin.SimpleListFilter):
    """By task. Schedules for a queue's handler have none."""

    title = gettext_lazy("task")
    parameter_name = "task"

    def value(self) -> str | None:
        """Return the chosen task. PostgreSQL refuses NUL in a query, and no task has it."""
        chosen: str | None = super().value()
        return chosen and chosen.replace("\0", "\N{REPLACEMENT CHARACTER}")

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        stored = model_admin.get_queryset(request).order_by("task").values_list("task", flat=True)
        tasks = set(stored.distinct()[:MOST_TASKS])
        if (chosen := self.value()) is not None:
            tasks.add(chosen)
        return [(task, cells.breakable(task) or _("None")) for task in sorted(tasks)]

    def queryset(self, request: HttpRequest, queryset: QuerySet[Schedule]) -> QuerySet[Schedule]:
        chosen = self.value()
        return queryset if chosen is None else queryset.filter(task=chosen)


class ScheduleList(BaseAdmin):
    """Lists periodic jobs with their next and last runs."""

    styles = ("lists",)
    list_display = ("name", "work", "short_owner", "when", "next_slot", "last_run", "skips")
    list_filter = (ByStatus, ByTask)
    show_facets = admin.ShowFacets.NEVER
    ordering = ("name",)
    search_fields = ("name",)
    sortable_by = ()

    def get_queryset(self, request: HttpRequest) -> Any:
        from ..reports.schedules import with_status

        return with_status(super().get_queryset(request))

    def get_list_display(self, request: HttpRequest) -> Any:
        """Leave out the owner on a site whose schedules have none."""
        columns = super().get_list_display(request)
        if self.get_queryset(request).filter(metadata_text__isnull=False).exists():
            return columns
        return [column for column in columns if column != "short_owner"]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list, and what keeps periodic jobs from running."""
        from ..reports import health

        context = {"title": _("Periodic jobs"), **(extra_context or {})}
        response = super().changelist_view(request, context)
        if request.method == "GET" and response.status_code == 200:
            for problem in health.periodic_problems(databases.current()):
                self.message_user(request, problem, messages.WARNING)
        return response

    @admin.display(description=gettext_lazy("task or handler"))
    def work(self, schedule: Schedule) -> str:
        """The schedule's task or handler, and its queue."""
        return cells.two_lines(cells.work(schedule.task, schedule.queue), schedule.queue)

    @admin.display(description=gettext_lazy("owner"))
    def short_owner(self, schedule: Schedule) -> str:
        """The metadata that its jobs run with, in one line and without its secrets."""
        if not schedule.metadata_text:
            return "–"
        texts = JobTexts(schedule)
        owner = texts.metadata
        if isinstance(owner, dict):
            owner = ", ".join(f"{key}: {value}" for key, value in owner.items())
        return cells.labelled(_("owner"), Truncator(texts.text(str(owner))).chars(80) or "–")

    @admin.display(description=gettext_lazy("schedule"))
    def when(self, schedule: Schedule) -> str:
        """When it is due."""
        from ..values.schedule_texts import described, in_largest_unit

        rhythm, *details = described(schedule.times, schedule.jitter, in_largest_unit)
        return cells.two_lines(rhythm, ", ".join(details)) if details else rhythm

    @admin.display(description=gettext_lazy("next run"))
    def next_slot(self, schedule: Any) -> str:
        """The next slot, or why there is none."""
        from ..reports.schedules import is_late

        if schedule.is_finished:
            return _("Finished")
        if schedule.next_at is None:
            return _("Paused by %(who)s") % {"who": schedule.paused_by or "–"}
        away = Moment(schedule.next_at, schedule.now).away
        shown = cells.two_lines(away, local_time(schedule, schedule.next_at))
        if is_late(schedule):
            shown = format_html("<strong>{}</strong> {}", _("Overdue"), shown)
        return cells.labelled(_("next run"), shown)

    @admin.display(description=gettext_lazy("last run"))
    def last_run(self, schedule: Any) -> str:
        """The last job's state and slot."""
        if schedule.last_job is None:
            return "–"
        when = local_time(schedule, schedule.last_at) if schedule.last_at else ""
        if schedule.last_state is None:
            shown = cells.two_lines(when or "–", _("Details no longer kept"))
        else:
            url = self.address("change", schedule.last_job, model="job")
            state = Status(schedule.last_status).label
            shown = cells.two_lines(format_html('<a href="{}">{}</a>', url, state), when)
        return cells.labelled(_("last run"), shown)

    @admin.display(description=gettext_lazy("skipped"))
    def skips(self, schedule: Any) -> str:
        """The number of skipped slots, and the reason for the last skip."""
        if schedule.skipped_at is None:
            return "–"
        when = local_time(schedule, schedule.skipped_at)
        why = _("%(when)s: no worker was running")
        if schedule.skipped_for is not None:
            why = _("%(when)s: job %(job)s was unfinished")
        reason = why % {"when": when, "job": str(schedule.skipped_for)}
        shown = cells.two_lines(formatting.number(schedule.skipped), reason)
        return cells.labelled(_("skipped"), shown)


def local_time(schedule: Any, instant: datetime) -> str:
    """Return a time. If a schedule follows local time, one in another zone would look wrong."""
    is_local = not isinstance(schedule.times.every, int)
    with timezone.override(schedule.timezone if is_local else timezone.get_current_timezone()):
        return Moment(instant, schedule.now).short_with_zone
