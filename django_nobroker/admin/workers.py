"""The worker list: status, running jobs, and what happens to the jobs of dead workers."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from .. import sql
from ..clock import Now
from ..models import WorkerProcess
from ..reports import figures, overview
from ..reports.figures import Moment, counted
from ..reports.overview import Holding
from .display import cells
from .pages import QueuePages


class WorkerList(ChangeList):
    """Adds a live count of leases to each worker, whose own row is some seconds old."""

    def get_results(self, request: HttpRequest) -> None:
        """Fetch the page and the lease counts."""
        super().get_results(request)
        held = overview.held_by(sql.database())
        for worker in self.result_list:
            worker.holding = held.get(worker.identity, Holding())


@admin.register(WorkerProcess)
class WorkerPages(QueuePages):
    """Lists workers with their host, queues and last heartbeat."""

    change_list_template = "admin/nobroker/workers.html"
    styles = ("lists",)
    list_display = (
        "worker",
        "status",
        "running_now",
        "served",
        "up_since",
        "versions",
    )
    list_display_links = None
    ordering = ("host", "identity")
    fields = ("identity", "name", "host", "pid", "queues", "concurrency", "versions")

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the workers annotated with `now`, the database's time."""
        workers: QuerySet[Any] = super().get_queryset(request).annotate(now=Now())
        return workers

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the ChangeList that counts leases."""
        return WorkerList

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list with an "as of" timestamp."""
        shown = {"title": _("Workers"), "as_of": figures.as_of_now(), **(extra_context or {})}
        return super().changelist_view(request, shown)

    @admin.display(description=gettext_lazy("worker"), ordering="host")
    def worker(self, worker: Any) -> str:
        """Return its name, host and pid, and the identity stored in `leased_by`."""
        # No thousands separators in a pid.
        place = _("%(host)s, process %(pid)s") % {"host": worker.host, "pid": str(worker.pid)}
        return cells.two_lines(
            format_html("<strong>{}</strong> {}", worker.name, place), worker.identity
        )

    @admin.display(description=gettext_lazy("last sign of life"), ordering="heartbeat_at")
    def status(self, worker: Any) -> str:
        """Return the heartbeat's age and, for a dead worker, what happens to its jobs."""
        heartbeat_age = figures.duration(round(overview.silence(worker, worker.now)))
        if not overview.is_gone(worker, worker.now):
            return _("Up. Heard of %(time)s ago.") % {"time": heartbeat_age}
        return format_html(
            '<strong class="nobroker-gone">{}</strong> {} {}',
            _("Gone."),
            _("Not heard of for %(time)s.") % {"time": heartbeat_age},
            _orphaned_jobs(worker.holding, worker.now),
        )

    @admin.display(description=gettext_lazy("running now"))
    def running_now(self, worker: Any) -> str:
        """Return its running jobs, its concurrency, and any prefetched jobs."""
        if overview.is_gone(worker, worker.now):
            return "–"
        running = min(worker.holding.count, worker.concurrency)
        ahead = worker.holding.count - running
        text = (
            _("%(running)s of %(most)s, and %(ahead)s next")
            if ahead
            else _("%(running)s of %(most)s")
        )
        return text % {
            "running": figures.number(running),
            "most": figures.number(worker.concurrency),
            "ahead": figures.number(ahead),
        }

    @admin.display(description=gettext_lazy("queues"))
    def served(self, worker: Any) -> str:
        """Return the queues that it serves, with `*` and `!name` spelled out."""
        names = worker.queues.split(", ")
        left_out = ", ".join(name[1:] for name in names if name.startswith("!"))
        asked = ", ".join(name for name in names if not name.startswith("!"))
        # A worker in another environment's database serves no queues.
        asked = _("all") if asked == "*" else asked or _("none")
        if not left_out:
            return asked
        return _("%(queues)s but %(others)s") % {"queues": asked, "others": left_out}

    @admin.display(description=gettext_lazy("up since"), ordering="started_at")
    def up_since(self, worker: Any) -> str:
        """Return when it started."""
        return cells.when(Moment(worker.started_at, worker.now))


def _orphaned_jobs(holding: Holding, now: datetime) -> str:
    """Return what becomes of the jobs that a worker held when it vanished."""
    if not holding.count or holding.until is None:
        return _("It holds no job.")
    if holding.until <= now:
        text = ngettext_lazy(
            "The lease of the job that it held has ended: the next worker that is up takes it.",
            "The leases of the %(count)s jobs that it held have ended: the next worker that is up "
            "takes them.",
            "number",
        )
        return counted(text, holding.count)
    text = ngettext_lazy(
        "The job that it held is taken up by another worker when its lease has ended, %(when)s.",
        "The %(count)s jobs that it held are taken up by other workers when their leases have "
        "ended, the last %(when)s.",
        "number",
    )
    return counted(text, holding.count, when=Moment(holding.until, now).away)
