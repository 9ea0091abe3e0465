"""The ModelAdmin that lists the page in `overview` in the admin's index."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import path

from ..models import Job, JobOverview
from .base import BaseAdmin
from .navigation import Bar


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
        from .overview import overview_view

        self.check_access(request)
        pages: Any = self.admin_site.get_model_admin(Job)
        return overview_view(pages, request)
