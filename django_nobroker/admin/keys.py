"""The sidebar's entry for the pages in `gates`."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import unquote
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect

from ..models import KeyControl
from ..reports.gates import Gate
from .base import BaseAdmin


@admin.register(KeyControl)
class KeyAdmin(BaseAdmin):
    """The keys in use and the unfinished batches."""

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        from . import gates

        return gates.list_view(self, request)

    def change_view(self, request: HttpRequest, object_id: str, *args: Any, **kwargs: Any) -> Any:
        """Redirect to the key's page. The admin's "Recent actions" link here."""
        self.check_access(request)
        return redirect(self.address("gate", Gate(unquote(object_id)).slug, model="job"))
