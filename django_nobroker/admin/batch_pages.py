"""The batch pages: progress, the graph, and the actions on a whole batch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db.models import Count, Q
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext, ngettext_lazy
from django.utils.translation import gettext_lazy as _

from .. import transitions
from ..models import Batch, BatchRecord, Job, State
from ..models.conditions import PerRow
from ..reports import batches, formatting
from ..reports.access import may
from ..reports.batches import BatchSummary
from ..reports.jobs.cancellations import (
    count_unwanted_among,
    left_out_note,
    revived,
    unwanted_warning,
)
from ..reports.jobs.graph import Graph, JobNode, Rest
from ..transitions.dependants import gates_of
from ..transitions.gates.members import DEPENDENCY_CANCELLED
from ..transitions.unwanted import UNWANTED, UNWANTED_DEAD
from . import control_forms, databases, dependants, staleness
from .activity import journal
from .base import BaseAdmin, choose_again, sees_secrets
from .changelist.filters import ByAwaited, BySkipped
from .display import graphs
from .numbers import Lists, Number
from .operations import CANCEL, RETRY, SKIP, TERMINATE, Operation, pauses, retry_note
from .subjects import subject_url

PAGE_SIZE = 25
# The job list's filter for each state of a member.
FILTERS = {
    "done": {"state": "done"},
    "dead": {"state": "dead"},
    "skipped": {"state": "cancelled", "skipped": "yes"},
    "cancelled": {"state": "cancelled", "skipped": "no"},
    "leased": {"state": "running"},
    "ready": {"state": "waiting"},
}


@dataclass(frozen=True, slots=True)
class BatchAction:
    """Something to do to a whole batch. It has the permission and the result of `like`."""

    name: str
    like: Operation
    run: Callable[[Batch], int]
    label: Any
    question: Any
    explanation: Any
    # The action is offered if a member has one of these states.
    for_members: Sequence[str]
    # It is also offered if a dependant has one of these states.
    for_dependants: Sequence[str] = ()
    is_in_list: bool = True


class Retry(NamedTuple):
    """What a retry of a batch would do."""

    # The number of members that would run, and the IDs of the dependants.
    members: int
    revived: set[int]
    # The project's code has cancelled these: dead members that are left out, and jobs that run.
    left_out: int
    unwanted: int
    # The cancelled members that haven't been deleted.
    stored: int


ACTIONS = (
    BatchAction(
        "retry",
        RETRY,
        partial(transitions.batches.retry, only=~UNWANTED_DEAD),
        _("Retry"),
        _("Retry the dead jobs of this batch?"),
        _(
            "Dependants that were cancelled because of a member are retried too, unless that "
            "member remains cancelled. They go on without members that were discarded."
        ),
        for_members=(State.DEAD,),
        for_dependants=(State.CANCELLED,),
    ),
    BatchAction(
        "resume",
        RETRY,
        partial(transitions.batches.retry, cancelled=True, keep_times=True, only=~UNWANTED_DEAD),
        _("Resume"),
        _("Retry the cancelled and dead jobs of this batch?"),
        _(
            "Scheduled jobs keep their times, and cancelled dependants wait for the batch again. "
            "Skipped members are not retried."
        ),
        for_members=(State.CANCELLED,),
        is_in_list=False,
    ),
    BatchAction(
        "skip",
        SKIP,
        Batch.skip,
        _("Skip dead jobs"),
        _("Go on without the dead jobs of this batch?"),
        SKIP.explanation,
        for_members=(State.DEAD,),
    ),
    BatchAction(
        "cancel",
        CANCEL,
        transitions.batches.cancel,
        _("Cancel"),
        _("Cancel this batch and the jobs that need it to succeed?"),
        CANCEL.explanation,
        for_members=CANCEL.states,
        for_dependants=CANCEL.states,
    ),
    BatchAction(
        "terminate",
        TERMINATE,
        partial(transitions.batches.cancel, terminate=True),
        TERMINATE.label,
        _("Cancel this batch and the jobs that need it, and stop those that are running?"),
        TERMINATE.explanation,
        for_members=(State.LEASED,),
        for_dependants=(State.LEASED,),
        is_in_list=False,
    ),
)


def list_view(pages: BaseAdmin, request: HttpRequest, extra: dict[str, Any]) -> HttpResponse:
    """Show a page of batches."""
    pages.check_access(request)
    search, before = (request.GET.get(name, "").replace("\0", "") for name in ("q", "before"))
    search, alias = search.strip()[:200], databases.current()
    records = batches.newest(alias, PAGE_SIZE + 1, search=search, before=before)
    shown = batches.summarize(alias, records[:PAGE_SIZE], with_secrets=sees_secrets(request))
    older = {"q": search, "before": shown[-1].id} if len(records) > PAGE_SIZE else {}
    # A search must not reveal the masked part of a name.
    shown = [batch for batch in shown if batch.matches(search)]
    ended = [batch.id for batch in shown if not any(map(batch.counts.get, CANCEL.states))]
    awaited = batches.awaited(alias, ended)
    context = {
        "title": gettext("Batches"),
        "rows": [
            _row(pages, request, batch, {State.READY} if batch.id in awaited else set())
            for batch in shown
        ],
        "cancelled": batches.cancelled(alias, [batch.id for batch in shown]),
        "search": search,
        "older": urlencode(older),
    }
    return pages.render(request, "batches", context | extra)


def detail_view(
    pages: BaseAdmin, request: HttpRequest, object_id: str, extra: dict[str, Any]
) -> HttpResponse:
    """Show one batch, with its graph."""
    pages.check_access(request)
    if request.method not in {"GET", "HEAD"}:
        raise PermissionDenied
    if (record := pages.get_object(request, object_id)) is None:
        return pages.missing(request, object_id)
    gate = _batch(object_id).gate
    graph = Graph(databases.current(), gate, graphs.DEPTH, with_secrets=sees_secrets(request))
    batch = graph.batches[gate].summary
    stored = Lists(pages.admin_site, request).in_batch(batch.id, FILTERS)
    context = {
        "title": batch.title,
        "original": record,
        "cancelled": batches.cancelled(databases.current(), [batch.id]),
        "row": _row(pages, request, batch, _dependants_states(graph), stored),
        "graph": graphs.drawing(pages, graph),
    }
    return pages.render(request, "batch", context | extra)


def act_view(pages: BaseAdmin, request: HttpRequest, object_id: str, action: str) -> HttpResponse:
    """Ask for confirmation, then run an action and log it."""
    if (chosen := next((one for one in ACTIONS if one.name == action), None)) is None:
        raise Http404
    pages.check_access(request, chosen.like.permission)
    from_list = "from_list" in request.POST
    back = pages.address("changelist") if from_list else pages.address("change", object_id)
    if request.method != "POST":
        return choose_again(request, back)
    if (record := pages.get_object(request, object_id)) is None:
        return pages.missing(request, object_id)
    retry = _retry_of(_batch(record.pk), chosen) if chosen.like is RETRY else None
    if retry and not (retry.members or retry.revived):
        _report(request, chosen, "", retry)
        return redirect(back)
    must_warn = retry and retry.unwanted and not staleness.was_warned(request)
    if must_warn or "confirmed" not in request.POST:
        return _ask(pages, request, record, chosen, back, retry)
    with control_forms.reporting_refusals(request):
        staleness.refuse_if_logged(request, gettext("this batch"), record)
        done = ""
        if count := chosen.run(_batch(record.pk)):
            done = chosen.like.result(databases.current(), (), count)
            journal.record(request, [(record, f"{chosen.label}. {done}")])
        _report(request, chosen, done, retry)
    return redirect(back)


def _retry_of(batch: Batch, action: BatchAction) -> Retry:
    resumes = State.CANCELLED in action.for_members
    is_cancelled = Q(state=State.CANCELLED) & BySkipped.condition("no")
    is_retried = Q(state=State.DEAD) & ~UNWANTED_DEAD
    if resumes:
        is_retried |= is_cancelled
    counts = batch.jobs.aggregate(
        stored=Count("pk", filter=is_cancelled),
        members=Count("pk", filter=is_retried),
        left_out=Count("pk", filter=UNWANTED_DEAD),
        unwanted=Count("pk", filter=is_retried & UNWANTED),
    )
    ids = revived(batch.alias, gates_of(batch), with_parents=resumes)
    counts["unwanted"] += count_unwanted_among(batch.alias, ids)
    return Retry(revived=ids, **counts)


def _report(request: HttpRequest, action: BatchAction, done: str, retry: Retry | None) -> None:
    if done:
        messages.success(request, done)
    else:
        text = gettext("“%(what)s” does not apply to any job of this batch.")
        messages.warning(request, text % {"what": action.label})
    if retry and retry.left_out:
        messages.warning(request, left_out_note(retry.left_out))


def _ask(
    pages: BaseAdmin,
    request: HttpRequest,
    record: BatchRecord,
    action: BatchAction,
    back: str,
    retry: Retry | None,
) -> HttpResponse:
    [batch] = batches.summarize(databases.current(), [record], with_secrets=sees_secrets(request))
    context = {
        "title": batch.title,
        "question": action.question,
        "summary": batches.describe(batch.counts),
        "explanation": action.explanation,
        "loses": action.like.loses,
        "fields": [(name, "yes") for name in ("confirmed", *{"from_list"} & {*request.POST})],
        "back": back,
    }
    if retry:
        context |= _retry_context(batch, action, retry)
    else:
        context["caution"] = _caution(_batch(batch.id), action)
    return pages.render(request, "question", context)


def _retry_context(batch: BatchSummary, action: BatchAction, retry: Retry) -> dict[str, Any]:
    jobs = _batch(batch.id).jobs
    cautions = [retry_note(jobs, revives=True)] if State.CANCELLED in action.for_members else []
    cautions += [left_out_note(retry.left_out), dependants.will_revive(jobs.db, retry.revived)]
    if (deleted := batch.counts[State.CANCELLED] - retry.stored) > 0:
        text = ngettext_lazy(
            "%(count)s member was deleted, so it cannot run, and will count as skipped.",
            "%(count)s members were deleted, so they cannot run, and will count as skipped.",
            "number",
        )
        cautions.append(formatting.counted(text, deleted))
    queues: Any = jobs.order_by().values("queue")
    context = {
        "caution": " ".join(filter(None, cautions)),
        "overruled": unwanted_warning(retry.unwanted),
        "pauses": pauses(jobs.db, queues) if retry.members else [],
    }
    if not retry.members:
        context["question"] = gettext("Run the cancelled jobs that wait for this batch?")
        context["explanation"] = gettext("No member of the batch will run again.")
    return context


def _caution(batch: Batch, action: BatchAction) -> str:
    dooms = bool(action.like.dooms)
    cautions = [action.like.note(batch.jobs)]
    if not dooms and batches.cancelled(batch.alias, [batch.id]):
        cautions.append(gettext("This batch was cancelled, so its dependants stay cancelled."))
    cautions.append(dependants.consequences(batch.jobs, dooms=dooms, gates=gates_of(batch)))
    return " ".join(filter(None, cautions))


def _batch(pk: str) -> Batch:
    return Batch(pk, using=databases.current())


def _row(
    pages: BaseAdmin,
    request: HttpRequest,
    batch: BatchSummary,
    below: set[str],
    stored: Mapping[str, Number] | None = None,
) -> dict[str, Any]:
    """Return what the templates show of a batch, given the states of its dependants.

    Members are counted even after their jobs were deleted. Only a batch's own page knows how many
    are still `stored`, and links the states that have lost none.
    """

    def count(state: str, label: Any) -> str:
        if stored and stored[state].jobs == batch.counts[state]:
            return stored[state].link(label)
        return str(label % formatting.number(batch.counts[state]))

    # Only a job that is still stored can be resumed.
    can_resume = stored is not None and stored[State.CANCELLED].jobs
    actions = [
        action
        for action in ACTIONS
        if (stored is not None or action.is_in_list) and (can_resume or action.name != "resume")
    ]
    return {
        "batch": batch,
        "url": pages.address("change", batch.id),
        "jobs_url": f"{pages.address('changelist', model='job')}?batch={batch.id}",
        "subject_url": subject_url(request, pages.admin_site, batch.subject),
        "created": formatting.moment(batch.created_at, datetime.now(UTC)),
        "total": formatting.number(batch.progress.total),
        "bar": graphs.bar(batch.counts),
        "counts": [
            (graphs.COLOURS.get(state, state), count(state, label))
            for state, label in batches.LABELS.items()
            if batch.counts[state]
        ],
        "actions": [
            (action, pages.address("act", batch.id, action.name))
            for action in actions
            if may(request, action.like.permission) and _applies(action, batch, below)
        ],
    }


def _applies(action: BatchAction, batch: BatchSummary, below: set[str]) -> bool:
    if any(batch.counts[state] for state in action.for_members):
        return True
    if not any(state in below for state in action.for_dependants):
        return False
    if action.like is not RETRY:
        return True
    alias = databases.current()
    if not batch.counts[State.CANCELLED]:
        # A dependant that was cancelled by itself stays cancelled.
        jobs = Job.objects.using(alias).filter(PerRow(error_class=DEPENDENCY_CANCELLED))
        return ByAwaited.narrow(jobs, batch.id).exists()
    # Cancelled members keep their dependants cancelled, but discarded ones count among them.
    gates = gates_of(Batch(batch.id, using=alias))
    return bool(revived(alias, gates, with_parents=False))


def _dependants_states(graph: Graph) -> set[str]:
    """Return the states that the jobs below the centre have, or may have if some are not shown."""
    below = [node for node in graph.nodes if node.level > graph.centre.level]
    if any(isinstance(node, Rest) for node in below):
        return set(State.values)
    return {node.job.state for node in below if isinstance(node, JobNode) and node.job}
