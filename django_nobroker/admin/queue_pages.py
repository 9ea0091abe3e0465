"""The list of queues and the page of each: backlog, throughput and obstacles."""

from __future__ import annotations

from typing import Any

from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from .. import conf
from ..models import KeyControl, QueueControl
from ..reports import formatting, health
from ..reports.access import may
from ..reports.statistics import activity, periods, stats
from . import databases
from .base import BaseAdmin
from .display.queue_rows import QueueRow, charted
from .findings import rows
from .numbers import Lists


def list_view(pages: BaseAdmin, request: HttpRequest, extra: dict[str, Any]) -> HttpResponse:
    """Show every queue that has settings, recent activity, or jobs that are not done."""
    facts = health.Facts(databases.current(), depth=health.Depth.QUEUE_LIST)
    table = Lists(pages.admin_site, request).of_queues(facts)
    keys = (pages.address("gates", model="job"), _("Keys and batches"))
    context = {
        "title": _("Queues"),
        "rows": [
            QueueRow(facts.queue(name), table) for name in sorted(_known(facts) | table.values)
        ],
        **rows.context(pages, request, health.find(facts)),
        # A site without KeyAdmin has no other link to them.
        "tools": [] if pages.admin_site.is_registered(KeyControl) else [keys],
    }
    return _show(pages, request, "queues", context | extra)


def detail_view(
    pages: BaseAdmin, request: HttpRequest, name: str, extra: dict[str, Any]
) -> HttpResponse:
    """Show one queue, with what was done in it in the last hour and the last day."""
    alias = databases.current()
    facts = health.Facts(alias, depth=health.Depth.QUEUE_PAGE)
    table = Lists(pages.admin_site, request).of_queues(facts)
    queue = facts.queue(name)
    hour = queue.hour or activity.of_queue(alias, name, periods.HOUR)
    day = activity.of_queue(alias, name, periods.DAY_IN_QUARTER_HOURS)
    context = {
        "title": _("Queue %(name)s") % {"name": name},
        "original": QueueControl(queue=name),
        "row": QueueRow(queue, table),
        **rows.context(pages, request, health.find(facts, name)),
        "is_known": name in _known(facts) | table.values,
        "periods": [charted(_("Last hour"), hour), charted(_("Last 24 hours"), day)],
    }
    return _show(pages, request, "queue", context | extra)


def _known(facts: health.Facts) -> set[str]:
    return {*facts.waiting, *facts.leases, *facts.controls, *facts.hours, *conf.current().queues}


def _show(
    pages: BaseAdmin, request: HttpRequest, template: str, context: dict[str, Any]
) -> HttpResponse:
    given = {
        "may_pause": may(request, "pause_queue"),
        "as_of": formatting.as_of_now(),
        "recent_minutes": stats.RECENT_MINUTES,
    }
    return pages.render(request, template, given | context)
