"""Runs an action of a list: it asks for confirmation, runs in steps, and reports the result.

A step is one request, short enough to avoid web server timeouts. The progress page submits the next
step, automatically with JavaScript. Each step is committed and logged even if a later one fails.

The jobs of a cause are only found by reading their messages. Each step reads the next few thousand,
so an action covers the whole cause even if its confirmation could only estimate the count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from django import forms
from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.views.main import ALL_VAR, ERROR_FLAG, ORDER_VAR, PAGE_VAR, SEARCH_VAR
from django.core import signing
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, ngettext_lazy

from ...exceptions import NobrokerError
from ...models import Job, JobQuerySet, State
from ...models.membership import Among
from ...output.texts import printable
from ...reports.errors import causes
from ...reports.formatting import Moment, about, counted, number
from ...reports.jobs.cancellations import count_unwanted, left_out_note, unwanted_warning
from ...reports.jobs.states import stored_as
from ...reports.search.word_search import WordSearch
from ...transitions.unwanted import UNWANTED, UNWANTED_DEAD
from .. import staleness
from ..activity import journal
from ..operations import RETRY, Operation, pauses
from .examples import MAX_LISTED, Part, largest_parts, listed
from .filters import ROW
from .lists import JobListAdmin
from .mixed_causes import read_causes
from .plans import FIELD, Plan, plan_for, plan_in
from .scanning import DEPTH

# The name of the buttons in a row; see `row_buttons`.
ROW_BUTTON = "row_button"
# The signed field with what the log says of a selection.
SCOPE = "scope"
# The log has the values of these filters. It outlives the jobs, and others may hold personal data.
LOGGED_FILTERS = ("state", "queue", "task", "error", "worker", "day", "since", "before")
NO_FILTERS = (ALL_VAR, ERROR_FLAG, ORDER_VAR, PAGE_VAR, DEPTH, ROW)
# The log names up to N queues.
MOST_QUEUES = 3


def act(
    pages: JobListAdmin, request: HttpRequest, jobs: JobQuerySet, operation: Operation
) -> HttpResponse | None:
    """Ask for confirmation, run a step, or report the result, depending on the POST data."""
    if FIELD not in request.POST:
        return _ask(pages, request, jobs, operation)
    jobs = _eligible(request, jobs, operation)
    plan = plan_in(request)
    if plan is None or plan.operation != operation.name:
        messages.error(
            request, _("Nothing was done because the form was invalid. Please try again.")
        )
        return None
    if plan.chosen is None:
        form = operation.form(request.POST)
        if not form.is_valid():
            return _question(pages, request, jobs, operation, plan, form)
        plan = replace(plan, chosen=form.cleaned_data)
    begun = journal.time_of(request, datetime.fromisoformat(plan.begun) if plan.begun else None)
    plan = replace(plan, begun=begun.isoformat())
    jobs = _unchanged(request, jobs, operation, plan)
    # Read these first, because the operation may delete the jobs.
    only_job = _only_job(plan, jobs)
    # Only an estimate meets new jobs at each step.
    if plan.is_estimate or not plan.after:
        plan = replace(plan, doomed=plan.doomed + operation.doomed(plan.narrowed(jobs)))
    try:
        step = operation.do(
            request,
            plan.narrowed(jobs),
            plan.chosen or {},
            after=plan.after,
            doomed=0 if plan.is_estimate else plan.doomed,
            scope=_posted_scope(request),
        )
    except NobrokerError as error:
        messages.error(request, str(error))
        return redirect(request.get_full_path())
    plan = replace(plan, after=step.after, done=plan.done + step.changed)
    if ROW_BUTTON in request.POST:
        return _answer_row(pages, request, plan, plan.narrowed(jobs), only_job)
    if not step.is_over:
        return _progress(pages, request, operation, plan)
    if sample := pages.current_list(request).sample:
        return _progress(pages, request, operation, replace(plan, after=sample.last_id))
    _report(request, operation, plan, plan.narrowed(jobs), only_job)
    return redirect(_causes_url(pages, request) or request.get_full_path())


def _unchanged(
    request: HttpRequest, jobs: JobQuerySet, operation: Operation, plan: Plan
) -> JobQuerySet:
    """Leave out the jobs that were changed in the admin, or started, since the confirmation."""
    if ids := staleness.logged_jobs(request, plan.shown_at):
        jobs = jobs.exclude(pk__in=ids)
    if operation.spares_started and plan.read_at:
        return jobs.exclude(state=State.LEASED, leased_at__gt=datetime.fromisoformat(plan.read_at))
    return jobs


def _scope(request: HttpRequest, parts: Sequence[Part], cause: str) -> str:
    """Return the queues of a selection and the filters of its list, for the log."""
    queues = sorted({part.queue for part in parts})
    named = queues[:MOST_QUEUES]
    if len(queues) > MOST_QUEUES or len(parts) > MAX_LISTED:
        named.append("…")
    text = ngettext("queue %s", "queues %s", len(queues)) % ", ".join(named)
    logged = {name: request.GET.get(name) for name in LOGGED_FILTERS}
    logged["cause"] = cause and f"“{causes.without_data(cause)}”"
    filters = [
        f"{name}={logged.get(name) or '…'}"
        for name, value in request.GET.items()
        if value and name not in NO_FILTERS
    ]
    if filters:
        is_whole = request.POST.get("select_across") == "1"
        text += "; " + (_("filter %s") if is_whole else _("selected from %s")) % ", ".join(filters)
    # The log's line for an action ends with the first sentence.
    return printable(text).replace(". ", " ")


def _posted_scope(request: HttpRequest) -> str:
    try:
        return str(signing.loads(request.POST.get(SCOPE, ""), salt=__name__))
    except signing.BadSignature:
        return ""


def _only_job(plan: Plan, jobs: JobQuerySet) -> Job | None:
    """Return the job of a plan for one job, with just the columns that name it."""
    if plan.count != 1 or plan.is_estimate:
        return None
    row = plan.narrowed(jobs).order_by("pk").values("pk", "task", "queue").first()
    return Job(**row) if row else None


def _causes_url(pages: JobListAdmin, request: HttpRequest) -> str:
    """Return the URL of the causes if the action covers one of their rows, and otherwise ""."""
    is_row = ROW in request.GET and request.POST.get("select_across") == "1"
    toolbar = pages.current_list(request).toolbar
    return str(toolbar.causes_url) if is_row and toolbar else ""


def answer_fields(request: HttpRequest, action: str, **more: str) -> list[tuple[str, str]]:
    """Return the hidden fields that resubmit this action with the same selection."""
    across = request.POST.get("select_across") == "1"
    selected = request.POST.getlist(ACTION_CHECKBOX_NAME)
    return [
        ("action", action),
        ("select_across", str(int(across))),
        # With select_across, Django needs only one selected id to call the action.
        *((ACTION_CHECKBOX_NAME, pk) for pk in (selected[:1] if across else selected)),
        *more.items(),
    ]


def coverage(pages: JobListAdmin, request: HttpRequest) -> dict[str, Any]:
    """Return the context that tells a confirmation which list its action applies to, if any."""
    is_whole = request.POST.get("select_across") == "1"
    return {"whole_list": pages.current_list(request)} if is_whole else {}


def _eligible(request: HttpRequest, jobs: JobQuerySet, operation: Operation) -> JobQuerySet:
    if operation is RETRY and not _is_for_one_job(request):
        jobs = jobs.exclude(UNWANTED_DEAD)
    return operation.among(jobs.filter(stored_as(operation.states)))


def _is_for_one_job(request: HttpRequest) -> bool:
    is_ticked = request.POST.get("select_across") != "1"
    return is_ticked and len(request.POST.getlist(ACTION_CHECKBOX_NAME)) == 1


def _ask(
    pages: JobListAdmin, request: HttpRequest, jobs: JobQuerySet, operation: Operation
) -> HttpResponse | None:
    left_out, unwanted = count_unwanted(jobs) if operation is RETRY else (0, 0)
    if _is_for_one_job(request):
        unwanted += left_out
        left_out = 0
    jobs = _eligible(request, jobs, operation)
    is_ticked = request.POST.get("select_across") != "1"
    if is_ticked and operation.loses and not operation.allows_stale_page:
        staleness.refuse_if_any_logged(request, jobs)
    plan = plan_for(operation.name, jobs)
    if not plan.count:
        text = _("“%(what)s” does not apply to any of the selected jobs.")
        refusal = f"{text % {'what': operation.label}} {operation.instead}".strip()
        messages.warning(request, left_out_note(left_out) or refusal)
        return redirect(url) if (url := _causes_url(pages, request)) else None
    if sample := pages.current_list(request).sample:
        count = sample.estimate(plan.count)
        left_out = left_out and sample.estimate(left_out)
        plan = plan_for(operation.name, _eligible(request, sample.jobs, operation))
        plan = replace(plan, count=count, is_estimate=True)
        if plan.last_end and len(plan.ids) > causes.SAMPLE and not request.GET.get(SEARCH_VAR):
            # The finish times keep later jobs out, and a long list slows down every step.
            plan = replace(plan, ids=())
    plan = replace(plan, unwanted=unwanted, left_out=left_out)
    ticked = len(request.POST.getlist(ACTION_CHECKBOX_NAME)) - left_out
    if is_ticked and ticked > plan.count:
        some = ngettext_lazy(
            "%(count)s selected job will be skipped because this action does not apply to it.",
            "%(count)s selected jobs will be skipped because this action does not apply to them.",
            "number",
        )
        messages.info(request, f"{counted(some, ticked - plan.count)} {operation.instead}".strip())
    return _question(pages, request, jobs, operation, plan, operation.form())


def _question(
    pages: JobListAdmin,
    request: HttpRequest,
    jobs: JobQuerySet,
    operation: Operation,
    plan: Plan,
    form: forms.Form,
) -> HttpResponse:
    parts = largest_parts(plan.narrowed(jobs))
    cl = pages.current_list(request)
    scope = signing.dumps(_scope(request, parts, cl.cause) if plan.count > 1 else "", salt=__name__)
    count = None if plan.is_estimate else plan.count
    mix = read_causes(pages, request, plan.narrowed(jobs), plan.count)
    examples = _abridged(plan, cl.search, mix.examples).narrowed(jobs)
    left_out = left_out_note(plan.left_out, is_estimate=plan.is_estimate)
    context = {
        **operation.asked(plan.count, is_estimate=plan.is_estimate),
        **coverage(pages, request),
        "is_estimate": plan.is_estimate,
        "pauses": pauses(jobs.db, {part.queue for part in parts}) if operation.starts else [],
        **_period(plan, jobs),
        **listed(pages, request, examples, count, parts, mix),
        "summary": operation.note(plan.narrowed(jobs)),
        "caution": f"{left_out} {operation.consequences(plan.narrowed(jobs))}".strip(),
        "overruled": unwanted_warning(plan.unwanted),
        "form": form,
        "causes_url": _causes_url(pages, request),
        "is_from_causes": "from_causes" in request.POST,
        "fields": answer_fields(request, operation.action, plan=plan.signed(), scope=scope),
        "back": request.get_full_path(),
        "back_to_row": _suffix_for_row(request, plan.first_id),
    }
    return pages.render(request, "question", context)


def _suffix_for_row(request: HttpRequest, pk: int) -> str:
    """Return what makes the list's URL open at the row whose button was pressed, if one was."""
    if ROW_BUTTON not in request.POST:
        return ""
    # The confirmation has the list's URL, so with only a fragment a browser would stay on it.
    empty_parameter = "&" if "?" in request.get_full_path() else "?&"
    return f"{empty_parameter}#job-{pk}"


def _abridged(plan: Plan, search: WordSearch | None, examples: Sequence[int]) -> Plan:
    """Keep only the IDs that a confirmation may show, because a query with thousands is slow."""
    if plan.is_estimate or not plan.ids:
        # An estimate's IDs are those of all jobs that may have the cause.
        return plan
    ids = [*plan.ids[:MAX_LISTED], *plan.ids[-MAX_LISTED:], *examples]
    if search and search.pk and search.pk in plan.ids:
        ids.append(search.pk)
    return replace(plan, ids=ids)


def _period(plan: Plan, jobs: JobQuerySet) -> dict[str, Any]:
    """Return when the oldest and the newest of the jobs ended, if they have."""
    # The plan of an estimate spans all the jobs that may have the cause.
    plan = plan_for(plan.operation, jobs) if plan.is_estimate else plan
    ends, now = {"oldest": plan.first_end, "newest": plan.last_end}, datetime.now(UTC)
    return {name: Moment(datetime.fromisoformat(end), now) for name, end in ends.items() if end}


def _progress(
    pages: JobListAdmin, request: HttpRequest, operation: Operation, plan: Plan
) -> HttpResponse:
    """Render the progress page, which submits the next step."""
    kept = {name: request.POST[name] for name in (SCOPE, staleness.WARNED) if name in request.POST}
    context = {
        "title": operation.label,
        "plan": plan,
        "causes_url": _causes_url(pages, request),
        "done": number(plan.done),
        "count": about(plan.count) if plan.is_estimate else number(plan.count),
        "fields": answer_fields(request, operation.action, plan=plan.signed(), **kept),
        "back": request.get_full_path(),
    }
    return pages.render(request, "progress", context)


def _report(
    request: HttpRequest, operation: Operation, plan: Plan, left: JobQuerySet, only_job: Job | None
) -> None:
    if plan.done:
        done = operation.result(left.db, plan.ids, plan.done, only_job, plan.doomed)
        messages.success(request, done)
    if plan.left_out:
        messages.warning(request, left_out_note(plan.left_out, is_estimate=plan.is_estimate))
    if operation.starts and not staleness.was_warned(request):
        # These were cancelled by code after the confirmation was shown.
        left = left.exclude(UNWANTED)
    refused = left.count() if plan.skipped and operation.refusal else 0
    if refused:
        text = ngettext_lazy(
            "%(count)s job was left out.", "%(count)s jobs were left out.", "number"
        )
        messages.warning(request, f"{counted(text, refused)} {operation.refusal}")
    repeated = 0
    if plan.skipped > refused and operation.already:
        planned = Job.objects.using(left.db).filter(Among(plan.ids))
        repeated = max(0, planned.exclude(state__in=operation.states).count() - plan.done)
    if repeated:
        messages.info(request, counted(operation.already, repeated))
    if plan.skipped > refused + repeated:
        text = ngettext_lazy(
            "%(count)s job was skipped because it changed in the meantime.",
            "%(count)s jobs were skipped because they changed in the meantime.",
            "number",
        )
        messages.warning(request, counted(text, plan.skipped - refused - repeated))


def _answer_row(
    pages: JobListAdmin, request: HttpRequest, plan: Plan, left: JobQuerySet, job: Job | None
) -> HttpResponse | None:
    """Report the retry of one row, or ask for the confirmation that it has turned out to need."""
    if plan.done and job:
        messages.success(request, RETRY.result(left.db, plan.ids, 1, job))
    elif left.filter(UNWANTED).exists():
        return _ask(pages, request, left, RETRY)
    elif left.exists():
        messages.warning(request, RETRY.refusal)
    else:
        text = _("Nothing was done because job %s has already been retried, or has left this list.")
        messages.warning(request, text % f"#{plan.first_id}")
    return redirect(request.get_full_path())
