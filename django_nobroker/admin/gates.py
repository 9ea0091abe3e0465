"""The pages of keys and batches: who holds a key, who waits for it, and a batch's progress."""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain
from typing import Any

from django.http import Http404, HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from .. import sql
from ..models import Ticket
from ..reports import figures, gates
from .changelist.lists import JobListAdmin
from .display import cells

# Gates of each kind in the list, and jobs in each table of a gate.
PAGE_SIZE = 50
SHEETS = ["nobroker/pages.css", "nobroker/queues.css"]


def list_view(pages: JobListAdmin, request: HttpRequest) -> HttpResponse:
    """Show the keys in use and the unfinished batches."""
    pages.check_access(request)
    alias, search = sql.database(), request.GET.get("q", "").replace("\0", "").strip()[:200]
    prefixes = [prefix for prefix in gates.LABELS if prefix not in Ticket.DEPENDENT]
    found = [gates.in_use(alias, prefix, search, PAGE_SIZE + 1) for prefix in prefixes]
    shown = gates.counted(alias, [*chain.from_iterable(names[:PAGE_SIZE] for names in found)])
    context = {
        "title": _("Keys and batches"),
        "rows": [(gate, _status(gate), _waiting(gate)) for gate in shown.values()],
        "search": search,
        "limit": PAGE_SIZE if any(len(names) > PAGE_SIZE for names in found) else None,
        "sheets": SHEETS,
    }
    return pages.render(request, "gates", context)


def detail_view(pages: JobListAdmin, request: HttpRequest, slug: str) -> HttpResponse:
    """Show the holders or members of one gate, and the jobs that wait for it."""
    pages.check_access(request)
    try:
        name = bytes.fromhex(slug).decode()
    except ValueError:
        name = ""
    if not name.isprintable() or name.partition(":")[0] not in gates.LABELS:
        raise Http404(_("There is no such key or batch."))
    gate = gates.counted(sql.database(), [name])[name]
    holding = [*gates.CLOSING, Ticket.State.CANCELLED, Ticket.State.DONE]
    context = {
        "title": f"{gate.label}: {gate.key}",
        "gate": gate,
        "status": _status(gate),
        "waiting": _waiting(gate),
        "is_stuck": gate.counts["dead"] and gates.dead_blockers(sql.database(), 1, gate=name),
        "tables": [
            (
                _("Jobs") if gate.has_members else _("Held by"),
                _rows(pages, request, gate, holding),
            ),
            (_("Waiting"), _rows(pages, request, gate, [Ticket.State.WAITING])),
        ],
        "limit": PAGE_SIZE,
        "sheets": SHEETS,
        "tools": [(pages.address("gates"), _("Keys and batches"))],
    }
    return pages.render(request, "gate", context)


def _status(gate: gates.Gate) -> str:
    if gate.has_members and gate.members:
        return cells.progress(gate.counts["done"] / gate.members, f"({gate.summary})")
    return gate.summary


def _waiting(gate: gates.Gate) -> str:
    return figures.number(gate.counts["waiting"])


def _rows(
    pages: JobListAdmin, request: HttpRequest, gate: gates.Gate, states: Collection[str]
) -> list[tuple[Any, ...]]:
    states = [state for state in states if gate.counts[state]]
    ids = [pk for pk, _state in gates.jobs_at(sql.database(), gate.name, states, PAGE_SIZE)]
    jobs = pages.read(request, pages.get_queryset(request).filter(pk__in=ids))
    return [
        (str(job.pk), job.queue, cells.work(job.task, job.queue), cells.state(job))
        for job in sorted(jobs, key=lambda job: ids.index(job.pk))
    ]
