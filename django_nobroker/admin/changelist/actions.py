"""Changelist actions. Each asks for confirmation, runs in steps, and reports the result.

A step is one request, short enough to avoid web server timeouts. The progress page submits the next
step, automatically with JavaScript. Each step is committed and logged even if a later one fails.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from ...reports.figures import counted, number
from ...reports.states import stored_as
from ..operations import CANCEL, DISCARD, RETRY, RUN_NOW, Operation
from .plans import FIELD, Plan, plan_for, plan_in
from .scope import scope


@admin.action(description=gettext_lazy("Retry selected jobs"), permissions=["retry"])
def retry(pages: Any, request: HttpRequest, jobs: Any) -> HttpResponse | None:
    """dead, cancelled -> ready."""
    return act(pages, request, jobs, RETRY)


@admin.action(description=gettext_lazy("Run selected jobs now"), permissions=["retry"])
def run_now(pages: Any, request: HttpRequest, jobs: Any) -> HttpResponse | None:
    """Make delayed jobs and pending retries due now."""
    return act(pages, request, jobs, RUN_NOW)


@admin.action(description=gettext_lazy("Cancel selected jobs"), permissions=["cancel"])
def cancel(pages: Any, request: HttpRequest, jobs: Any) -> HttpResponse | None:
    """ready, leased -> cancelled."""
    return act(pages, request, jobs, CANCEL)


@admin.action(description=gettext_lazy("Discard selected jobs"), permissions=["discard"])
def discard(pages: Any, request: HttpRequest, jobs: Any) -> HttpResponse | None:
    """Delete jobs that have ended."""
    return act(pages, request, jobs, DISCARD)


def act(pages: Any, request: HttpRequest, jobs: Any, operation: Operation) -> HttpResponse | None:
    """Ask for confirmation, run a step, or report the result, depending on the POST data."""
    jobs = jobs.filter(stored_as(operation.states), operation.among)
    if FIELD not in request.POST:
        return _ask(pages, request, jobs, operation)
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
    step = operation.do(request, plan.narrowed(jobs), plan.chosen or {}, after=plan.after)
    plan = replace(plan, after=step.after, done=plan.done + step.changed)
    if not step.is_over:
        return _progress(pages, request, operation, plan)
    _report(request, operation, plan)
    return redirect(request.get_full_path())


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


def _ask(pages: Any, request: HttpRequest, jobs: Any, operation: Operation) -> HttpResponse | None:
    plan = plan_for(operation.name, jobs)
    if not plan.count:
        text = _("“%(what)s” does not apply to any of the selected jobs.")
        messages.warning(request, f"{text % {'what': operation.label}} {operation.instead}".strip())
        return None
    ticked = len(request.POST.getlist(ACTION_CHECKBOX_NAME))
    if request.POST.get("select_across") != "1" and ticked > plan.count:
        some = ngettext_lazy(
            "%(count)s selected job will be skipped because this action does not apply to it.",
            "%(count)s selected jobs will be skipped because this action does not apply to them.",
            "number",
        )
        messages.info(request, f"{counted(some, ticked - plan.count)} {operation.instead}".strip())
    return _question(pages, request, jobs, operation, plan, operation.form())


def _question(
    pages: Any,
    request: HttpRequest,
    jobs: Any,
    operation: Operation,
    plan: Plan,
    form: forms.Form,
) -> HttpResponse:
    context = {
        **operation.asked(plan.count),
        **scope(plan.narrowed(jobs), names_pauses=operation.starts),
        "form": form,
        "fields": answer_fields(request, operation.action, plan=plan.signed()),
        "back": request.get_full_path(),
    }
    shown: HttpResponse = pages.render(request, "question", context)
    return shown


def _progress(pages: Any, request: HttpRequest, operation: Operation, plan: Plan) -> HttpResponse:
    """Render the progress page, which submits the next step."""
    context = {
        "title": operation.label,
        "plan": plan,
        "done": number(plan.done),
        "count": number(plan.count),
        "fields": answer_fields(request, operation.action, plan=plan.signed()),
        "back": request.get_full_path(),
    }
    shown: HttpResponse = pages.render(request, "progress", context)
    return shown


def _report(request: HttpRequest, operation: Operation, plan: Plan) -> None:
    if plan.done:
        messages.success(request, counted(operation.done, plan.done))
    if plan.skipped:
        text = ngettext_lazy(
            "%(count)s job was skipped because it changed in the meantime.",
            "%(count)s jobs were skipped because they changed in the meantime.",
            "number",
        )
        messages.warning(request, counted(text, plan.skipped))
