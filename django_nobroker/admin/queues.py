"""The ModelAdmin of the pages in `queue_pages`, which also pauses and resumes queues."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.utils import quote, unquote
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import path
from django.utils.translation import gettext as _

from .. import conf, transitions
from ..exceptions import QueueError
from ..models import KEY_LENGTH, QueueControl
from ..reports import formatting
from . import databases, staleness
from .activity import journal
from .base import BaseAdmin, choose_again


@admin.register(QueueControl)
class QueueControlAdmin(BaseAdmin):
    """A list of all queues, paused or not, and a page of recent activity for each."""

    styles = ("charts", "queues", "findings")

    def get_urls(self) -> list[Any]:
        """Add the pause and resume URLs."""
        own = [
            path(
                f"<path:object_id>/{name}/",
                self.admin_site.admin_view(self._by_post(view)),
                name=f"nobroker_queuecontrol_{name}",
            )
            for name, view in (("pause", self.pause_view), ("resume", self.resume_view))
        ]
        return own + super().get_urls()

    def get_object(
        self, request: HttpRequest, object_id: str, from_field: str | None = None
    ) -> QueueControl | None:
        """Return the queue of that name, which has no row unless it is paused."""
        try:
            name = conf.checked_queue_name(object_id.removeprefix(databases.prefix()))
        except QueueError:
            return None
        return self.get_queryset(request).filter(pk=name).first() or QueueControl(queue=name)

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show all queues."""
        from . import queue_pages

        self.check_access(request)
        return queue_pages.list_view(self, request, extra_context or {})

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show one queue, with what was done in it in the last hour and the last day."""
        from . import queue_pages

        if request.method == "POST":
            raise PermissionDenied
        self.check_access(request)
        return queue_pages.detail_view(self, request, self._named(object_id), extra_context or {})

    def pause_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        """Pause a queue, or end its pause now or later."""
        return self._control(request, object_id, _pause)

    def resume_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        """Resume a paused queue."""
        return self._control(request, object_id, _resume)

    def _by_post(self, view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
        def by_post(request: HttpRequest, object_id: str) -> HttpResponse:
            if request.method != "POST":
                return choose_again(request, self.address("change", object_id))
            return view(request, object_id)

        return by_post

    def _named(self, object_id: str) -> str:
        try:
            return conf.checked_queue_name(unquote(object_id))
        except QueueError as error:
            raise Http404(_("There is no such queue.")) from error

    def _control(
        self, request: HttpRequest, object_id: str, apply: Callable[[HttpRequest, str], str]
    ) -> HttpResponse:
        """Change a queue and log that. Then redirect to the page that the button was on."""
        from . import control_forms

        self.check_access(request, "pause_queue")
        name, alias = self._named(object_id), databases.current()
        with control_forms.reporting_refusals(request):
            staleness.refuse_if_changed(request, name, staleness.Controls(alias).of_queue(name))
            with transaction.atomic(using=alias):
                if done := apply(request, name):
                    journal.record(request, [(QueueControl(queue=name), done)])
        if "from_list" in request.POST:
            return redirect(self.address("changelist"))
        return redirect(self.address("change", quote(name)))


def _pause(request: HttpRequest, name: str) -> str:
    """Tell the user the result. Return what was done, for the log, or "" if nothing was."""
    from . import control_forms

    if control_forms.resumes_now(request):
        return _resume(request, name)
    alias, asked = databases.current(), control_forms.pause(request)
    was_endless = QueueControl.objects.using(alias).filter(queue=name, paused_until=None)
    if asked.seconds is None and was_endless.exists():
        messages.info(request, _("The queue %(name)s is already paused.") % {"name": name})
        return ""
    transitions.pause(alias, name, asked.seconds, by=asked.by[:KEY_LENGTH])
    if asked.seconds is None:
        text = _(
            "The queue %(name)s is paused. Running jobs will finish, and all others will wait "
            "until it is resumed."
        )
    else:
        text = _("The queue %(name)s is paused for %(length)s. Running jobs will finish.")
    messages.success(request, text % {"name": name, "length": formatting.duration(asked.seconds)})
    return asked.paused_message


def _resume(request: HttpRequest, name: str) -> str:
    """Like `_pause`."""
    if not transitions.resume(databases.current(), name):
        messages.info(request, _("The queue %(name)s is not paused.") % {"name": name})
        return ""
    messages.success(request, _("The queue %(name)s was resumed.") % {"name": name})
    return _("Resumed.")
