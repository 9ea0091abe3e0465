"""Links between a job and the admin page of its subject, in both directions."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.contrib.admin.utils import quote
from django.db.models import Model
from django.forms import Media
from django.http import HttpRequest
from django.template.loader import render_to_string
from django.urls import NoReverseMatch, reverse
from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from .. import sql
from ..models import Job
from ..reports.access import is_hidden, may
from ..reports.formatting import moment
from ..reports.jobs.states import status_of
from ..tasks.databases import job_databases
from ..transitions import termination
from ..values.keys import subject_of
from ..values.names import model_of
from .annotated import with_time
from .display import cells

if TYPE_CHECKING:
    _Base = admin.ModelAdmin[Any]
else:
    _Base = object

FIELD = "jobs_about_it"


class RelatedJobsMixin(_Base):
    """Lists, on an object's change page, the jobs enqueued with it as `subject`.

    A mixin for a project's ModelAdmin. The list is hidden from users without `view_job`.
    """

    # Show the newest N jobs.
    jobs_shown = 10

    @property
    def media(self) -> Media:
        """Add the style sheet of the table."""
        return super().media + Media(css={"all": ["nobroker/subjects.css"]})

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        fields = [*super().get_readonly_fields(request, obj)]
        return [*fields, FIELD] if _shows_jobs(request, obj) else fields

    def get_fieldsets(self, request: HttpRequest, obj: Any = None) -> Any:
        """Add the jobs as the last fieldset."""
        fieldsets = [*super().get_fieldsets(request, obj)]
        placed = [
            (name, {**options, "fields": [each for each in options["fields"] if each != FIELD]})
            for name, options in fieldsets
        ]
        if _shows_jobs(request, obj):
            placed.append((_("Background jobs"), {"fields": [FIELD]}))
        return placed

    @admin.display(description=_("Related jobs"))
    def jobs_about_it(self, obj: Model) -> SafeString:
        """Return the table of jobs."""
        about = Job.objects.using(sql.database()).about(subject_of(obj) or "")
        read = with_time(about).defer("payload_text", "last_error", "result")
        jobs = list(read[: self.jobs_shown + 1])
        stopping = termination.stopping_among(about.db, jobs)
        rows = [
            {
                "job": job,
                "work": cells.task_or_handler(job.task, job.queue),
                "status": status_of(job, job.now),
                "is_stopping": job.pk in stopping,
                "url": address(self.admin_site, Job, job.pk),
                "enqueued": moment(job.created_at, job.now),
            }
            for job in jobs[: self.jobs_shown]
        ]
        context = {"rows": rows, "has_more": len(jobs) > self.jobs_shown, "shown": self.jobs_shown}
        others = self._other_databases(subject_of(obj) or "")
        return render_to_string("admin/nobroker/jobs_about_it.html", context | {"others": others})

    def _other_databases(self, subject: str) -> list[tuple[str, str]]:
        """Return the alias of each further job database, and the URL of a subject's jobs there."""
        if not self.admin_site.is_registered(Job):
            return []
        url = partial(reverse, "admin:nobroker_job_changelist", current_app=self.admin_site.name)
        return [
            (alias, url(args=[alias], query={"subject": subject}))
            for alias in job_databases()[1:]
            if not is_hidden(alias)
        ]


def address(site: admin.AdminSite, model: type[Model], pk: Any) -> str:
    """Return the URL of an object's change page, or "" if the site has none."""
    name = f"admin:{model._meta.app_label}_{model._meta.model_name}_change"
    try:
        return reverse(name, args=[quote(pk)], current_app=site.name)
    except NoReverseMatch:
        return ""


def subject_url(request: HttpRequest, site: admin.AdminSite, subject: str | None) -> str:
    """Return the URL of the subject's change page, if it has one and the user may view it."""
    label, colon, pk = (subject or "").partition(":")
    model = model_of(label)
    if model is None or not colon or not site.is_registered(model):
        return ""
    if not site.get_model_admin(model).has_view_permission(request):
        return ""
    return address(site, model, pk)


def _shows_jobs(request: HttpRequest, obj: Any) -> bool:
    return obj is not None and may(request, "view_job")
