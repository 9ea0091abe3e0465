"""The base ModelAdmin of all pages: permissions and rendering."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from django import forms
from django.contrib import admin
from django.contrib.admin import helpers
from django.contrib.admin.utils import quote
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.forms import Media
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.encoding import escape_uri_path
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from .. import compat
from ..reports.access import may
from . import databases, routing, staleness
from .activity import journal

if TYPE_CHECKING:
    _Base = admin.ModelAdmin[Any]
else:
    _Base = admin.ModelAdmin


def sees_secrets(request: HttpRequest) -> bool:
    """Return whether this user may see masked values."""
    return may(request, "unmask_job")


def choose_again(request: HttpRequest, address: str) -> HttpResponse:
    """Handle a GET to a POST-only view, such as the redirect after a login."""
    staleness.warn_once(request, _("Nothing was done. Please try again."))
    return redirect(address)


class ActionForm(helpers.ActionForm):
    """The action selector. django-unfold needs `x-model` to show its submit button."""

    shown_at = forms.CharField(
        label="", required=False, initial=staleness.now, widget=forms.HiddenInput
    )

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["action"].widget.attrs["x-model"] = "action"


class BaseAdmin(_Base):
    """Pages that show rows. Django's own add, change and delete are off.

    They would bypass `transitions` and overwrite concurrent changes by workers.
    """

    # Style sheets in addition to pages.css.
    styles: Sequence[str] = ()
    action_form = ActionForm
    # Counting all rows of a large table takes longer than showing a page of them.
    show_full_result_count = False

    @property
    def media(self) -> Media:
        """Django's changelist media, plus this app's styles."""
        return super().media + self.style_sheets

    @property
    def style_sheets(self) -> Media:
        """Our style sheets, without Django's."""
        return Media(css={"all": self.sheets})

    @property
    def sheets(self) -> list[str]:
        """The names of our style sheets."""
        return [f"nobroker/{name}.css" for name in ("pages", *self.styles)]

    @property
    def urls(self) -> list[Any]:
        """The URLs of `get_urls`, for every job database."""
        return routing.for_each_database(self, self.get_urls())

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Read from the jobs' database, never from a router's read replica."""
        rows: QuerySet[Any] = self.model._default_manager.using(databases.current())
        return rows.order_by(*self.get_ordering(request))

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> Any:
        """Return the row, or None. PostgreSQL refuses NUL in a query."""
        object_id = object_id.removeprefix(databases.prefix())
        return None if "\0" in object_id else super().get_object(request, object_id, from_field)

    def history_view(self, request: HttpRequest, object_id: str, *args: Any, **kwargs: Any) -> Any:
        """Find the object's entries by its ID in the log, which `get_object` accepts too."""
        logged_id = quote(databases.prefix()) + object_id
        response = super().history_view(request, logged_id, *args, **kwargs)
        # For a missing object, the response is a redirect.
        for entry in getattr(response, "context_data", {}).get("action_list", ()):
            entry.change_message = journal.as_shown(entry.change_message)
        return response

    def lookup_allowed(self, lookup: str, value: str, request: HttpRequest) -> bool:
        """Allow only the lookups of `list_filter`.

        Others could leak masked values, as `?payload_text__contains=` would.
        """
        filters: Any = self.get_list_filter(request)
        # A project may also name a field, alone or with the class of its filter.
        named = [each[0] if isinstance(each, tuple | list) else each for each in filters]
        parameters = {getattr(each, "parameter_name", None) for each in named}
        return lookup in parameters or lookup.partition("__")[0] in named

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return may(request, "view_job")

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        return super().changelist_view(request, _refresh_context(request) | (extra_context or {}))

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        """Keep Django from offering "Show all" above a list that shows all."""
        cl = super().get_changelist_instance(request)
        if not (cl.query or cl.has_active_filters):
            cl.full_result_count = cl.result_count
        return cl

    def check_access(self, request: HttpRequest, *permissions: str) -> None:
        """Raise PermissionDenied unless the user has `view_job` and all of `permissions`."""
        if not (
            self.has_view_permission(request) and all(may(request, each) for each in permissions)
        ):
            raise PermissionDenied

    def missing(self, request: HttpRequest, object_id: Any) -> HttpResponse:
        """Redirect with Django's standard "doesn't exist" message."""
        return compat.missing_object_redirect(self, request, str(object_id))

    def address(self, page: str, *args: Any, model: str = "") -> str:
        """Reverse an admin URL, such as `changelist`, for this model or for `model`."""
        name = f"admin:nobroker_{model or self.opts.model_name}_{page}"
        return reverse(name, args=args, current_app=self.admin_site.name)

    def render(
        self, request: HttpRequest, template: str, context: Mapping[str, Any]
    ) -> HttpResponse:
        """Render a template with the standard admin context.

        Pass an object as `original` to get a link to its history. `crumbs` are the (URL, label)
        pairs between the app and the title in the breadcrumbs.
        """
        request.current_app = self.admin_site.name
        original, listing = context.get("original"), self.address("changelist")
        is_list = request.method != "POST" and escape_uri_path(request.path) == listing
        given = {
            **self.admin_site.each_context(request),
            "opts": self.opts,
            "sheets": self.sheets,
            "is_question": template == "question",
            "tools": [] if original is None else self.object_tools(original),
            "crumbs": [] if is_list else [(listing, capfirst(self.opts.verbose_name_plural))],
            **_refresh_context(request),
            **context,
        }
        return TemplateResponse(request, f"admin/nobroker/{template}.html", given)

    def object_tools(self, original: Any) -> list[tuple[str, Any]]:
        """Return (URL, label) pairs for a page's object tools."""
        links = [(self.address("changelist"), capfirst(self.opts.verbose_name_plural))]
        if original is not None:
            links.append((self.address("history", quote(original.pk)), _("History")))
        return links


def _refresh_context(request: HttpRequest) -> dict[str, Any]:
    """Keep a live refresh from consuming messages that are meant for the user's next page."""
    return {"messages": ()} if "X-Nobroker-Live" in request.headers else {}
