"""Base for single-job views: lookup, rendering and links."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.http import HttpRequest, HttpResponse
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from ...clock import Now
from ...models import Job
from ..changelist.searching import whole_number_in
from ..pages import QueuePages
from . import way_back


class BaseJobPage(QueuePages):
    """The base of the views for a single job."""

    def find(self, request: HttpRequest, object_id: str) -> Any:
        """Return the job annotated with `now`, the database's time, or None."""
        pk = whole_number_in(object_id)
        return self.get_queryset(request).annotate(now=Now()).filter(pk=pk).first()

    def missing(self, request: HttpRequest, object_id: Any) -> HttpResponse:
        """Redirect with Django's standard "doesn't exist" message."""
        redirect_missing = self._get_obj_does_not_exist_redirect  # type: ignore[attr-defined]
        response: HttpResponse = redirect_missing(request, self.opts, str(object_id))
        return response

    def show(
        self, request: HttpRequest, job: Job, template: str, context: Mapping[str, Any]
    ) -> HttpResponse:
        """Render a page about a job."""
        given = {
            "title": capfirst(str(job)),
            "original": job,
            "job": job,
            "job_url": self.address_of(request, "change", job.pk),
            "payload_url": self.address_of(request, "payload", job.pk),
            "tools": [self.originating_list(request), *self.object_tools(job)[1:]],
            "way_back": way_back.kept(request),
        }
        return self.render(request, template, {**given, **context})

    def address_of(self, request: HttpRequest, page: str, *args: Any) -> str:
        """Return the URL of a job's page, preserving the changelist filters."""
        return self.address(page, *args) + way_back.kept(request)

    def originating_list(self, request: HttpRequest) -> tuple[str, str]:
        """Return the URL and label of the list that the job was opened from."""
        model, filters = way_back.list_of(request)
        name = (
            _("Back to the filtered list") if filters else capfirst(self.opts.verbose_name_plural)
        )
        return self.address("changelist", model=model) + filters, str(name)
