"""The buttons that pause, throttle and resume a task, in every job database at once."""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.contrib.admin.utils import quote
from django.db import Error
from django.db.models import Exists, OuterRef
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext as _

from .. import conf, tasks, transitions
from ..exceptions import QueueError
from ..integrations import adapters
from ..models import UNFINISHED, Job, KeyControl, TaskTotal
from ..reports import formatting, task_controls
from ..reports.access import may
from ..tasks.databases import job_databases
from ..transitions.gates.intercepting import task_gate
from ..transitions.gates.task_controls import known_gates
from . import control_forms, databases, staleness
from .activity import journal
from .base import BaseAdmin

PERMISSION = "pause_key"


def address(pages: BaseAdmin, task: str) -> str:
    """Return the URL of a task's page, to which its buttons are posted."""
    return pages.address("task", quote(task), model="job")


def context(request: HttpRequest, task: str, hold: task_controls.HeldTask | None) -> dict[str, Any]:
    """Return what a task's page needs for its controls."""
    return {
        "hold": hold,
        "seen": staleness.of_hold(hold),
        "caveats": task_controls.caveats(databases.current(), task) if hold else [],
        "is_handler": task in conf.current().handlers,
        "may_hold": task_controls.can_hold(task) and may(request, PERMISSION),
    }


def control(pages: BaseAdmin, request: HttpRequest, task: str) -> HttpResponse:
    """Pause, throttle or resume a task, and log that."""
    pages.check_access(request, PERMISSION)
    check_known(task)
    with control_forms.reporting_refusals(request):
        if not _sees_all_jobs(pages, request, task):
            raise QueueError(
                _(
                    "Nothing was done, because this could also affect jobs that you can't see. "
                    "Ask someone who can see all jobs of the task, or use manage.py nobroker."
                )
            )
        asked = control_forms.parse(request, "throttle")
        current = staleness.Controls(databases.current()).of_task(task)
        staleness.refuse_if_changed(request, task, current)
        done = _apply(asked, databases.current(), task)
        if done := _apply_elsewhere(request, asked, task) or done:
            journal.record(request, [(KeyControl(gate=task_gate(task)), done)])
            messages.success(request, done)
        else:
            messages.info(request, _("Nothing was done."))
    return redirect(address(pages, task))


def check_known(task: str) -> None:
    """Raise Http404 for an unknown task. A URL must not make us import just any module."""
    alias = databases.current()
    is_known = task.isprintable() and (
        tasks.if_imported(task)
        or adapters.find(task)
        or known_gates(alias, task)
        or TaskTotal.objects.using(alias).filter(pk=TaskTotal.id_of(task)).exists()
        or Job.objects.using(alias).filter(task=task).exists()
    )
    if not is_known:
        raise Http404(_("There is no such task."))


def _sees_all_jobs(pages: BaseAdmin, request: HttpRequest, task: str) -> bool:
    """Return False if `get_queryset()` hides an unfinished job of a task, or all of its jobs."""
    visible = pages.get_queryset(request).order_by()
    if not visible.query.where:
        return True
    sees_any = False
    for alias in job_databases():
        if not may(request, PERMISSION, alias):
            continue
        seen = visible.using(alias).filter(task=task)
        unfinished = Job.objects.using(alias).filter(task=task, state__in=UNFINISHED)
        try:
            # Not NOT IN, for which PostgreSQL may read all visible jobs again for each job.
            if unfinished.filter(~Exists(seen.filter(pk=OuterRef("pk")))).exists():
                return False
            sees_any = sees_any or seen.exists()
        except Error:
            # Another database that is down must not keep the task running in this one.
            if alias == databases.current():
                raise
    return sees_any


def _apply_elsewhere(request: HttpRequest, asked: control_forms.Control, task: str) -> str:
    done = ""
    for alias in job_databases():
        if alias != databases.current() and may(request, PERMISSION, alias):
            try:
                done = _apply(asked, alias, task) or done
            except Error as error:
                text = _("Nothing was changed in the database “%(alias)s”: %(error)s")
                messages.error(request, text % {"alias": alias, "error": error})
    return done


def _apply(asked: control_forms.Control, alias: str, task: str) -> str:
    """Return what was done, or "" if nothing was."""
    if asked.action == "pause":
        transitions.pause_task(alias, task, asked.seconds, by=asked.by)
        return asked.paused_message
    if asked.action == "throttle":
        transitions.throttle_task(alias, task, asked.slots, by=asked.by)
        return _("Throttled to %s at a time.") % formatting.number(asked.slots)
    if asked.action == "resume" and transitions.resume_task(alias, task):
        return _("Resumed.")
    return ""
