"""Actions on a single job, from its page.

POST only. The job must still be in the state that the user saw: someone who cancels a waiting job
may not want to cancel a running one.
"""

from __future__ import annotations

from typing import Any

from django.contrib import messages
from django.contrib.admin.models import DELETION
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext as _

from ...exceptions import NobrokerError
from ...models import Job, State, WorkerProcess
from ...reports.access import may
from ...reports.figures import counted
from ...reports.jobs import steps
from ...reports.jobs.states import status_of
from ...transitions import termination
from ..operations import (
    CANCEL,
    DISCARD,
    PRIORITY,
    RERUN,
    RESTART,
    RETRY,
    RUN_NOW,
    SKIP,
    STOP,
    TERMINATE,
    Operation,
)
from ..pages import choose_again
from .base import BaseJobPage, title

OPERATIONS = {
    each.name: each
    for each in (RETRY, RESTART, RERUN, RUN_NOW, PRIORITY, SKIP, CANCEL, TERMINATE, STOP, DISCARD)
}


def offered(request: HttpRequest, job: Any) -> list[Operation]:
    """Return what this user may do to a job as it is now."""
    # A job that waits for a message would only wait again.
    is_due = job.due_at <= job.now or steps.awaited(job) is not None
    return [
        operation
        for operation in OPERATIONS.values()
        if job.state in operation.states
        and may(request, operation.permission)
        and (operation is not TERMINATE or job.state == State.LEASED)
        and (operation is not STOP or _may_still_run(job))
        and not (is_due and operation is RUN_NOW)
        and (operation is not RESTART or job.steps.db_manager(job._state.db).exists())
        and (operation is not SKIP or _is_skippable(job))
    ]


def _may_still_run(job: Job) -> bool:
    if not job.leased_by or termination.request_of(job):
        return False
    workers = WorkerProcess.objects.using(job._state.db)
    return workers.filter(identity=job.leased_by, running__gt=0).exists()


def _is_skippable(job: Job) -> bool:
    if not job.gated or job.state == State.DEAD:
        return bool(job.gated)
    return Job.objects.using(job._state.db).filter(pk=job.pk).skippable().exists()


def act(page: BaseJobPage, request: HttpRequest, pk: int, name: str) -> HttpResponse:
    """Run the operation, after confirmation if it is destructive; report and redirect."""
    operation = OPERATIONS.get(name)
    if operation is None:
        raise Http404
    page.check_access(request, operation.permission)
    if request.method != "POST":
        return choose_again(request, page.address_of(request, "change", pk))
    job = page.find(request, str(pk))
    if job is None:
        return page.missing(request, pk)
    seen = request.POST.get("state", job.state)
    if job.state != seen or seen not in operation.states:
        return _refused(page, request, job, operation)
    if operation.loses and "confirmed" not in request.POST:
        return _question(page, request, job, operation)
    form = operation.form(request.POST)
    if not form.is_valid():
        for errors in form.errors.values():
            messages.error(request, " ".join(map(str, errors)))
        return redirect(page.address_of(request, "change", pk))
    jobs = Job.objects.using(job._state.db).filter(pk=pk, state=seen)
    note = operation.note(jobs)
    try:
        if not operation.do(request, jobs, form.cleaned_data).changed:
            return _refused(page, request, job, operation)
    except NobrokerError as error:
        messages.error(request, str(error))
        return redirect(page.address_of(request, "change", pk))
    messages.success(request, f"{counted(operation.done, 1)} {note}".strip())
    is_gone = operation.flag == DELETION
    return redirect(
        page.originating_list(request)[0] if is_gone else page.address_of(request, "change", pk)
    )


def _question(
    page: BaseJobPage, request: HttpRequest, job: Job, operation: Operation
) -> HttpResponse:
    context = {
        **operation.asked(1),
        "title": title(job),
        "summary": operation.note(Job.objects.using(job._state.db).filter(pk=job.pk)),
        "fields": [("state", job.state), ("confirmed", "yes")],
        "back": page.address_of(request, "change", job.pk),
    }
    return page.show(request, job, "question", context)


def _refused(
    page: BaseJobPage, request: HttpRequest, job: Job, operation: Operation
) -> HttpResponse:
    now = page.find(request, str(job.pk))
    if now is None:
        return page.missing(request, job.pk)
    text = _(
        "Nothing was done because %(job)s changed in the meantime. Its state is now “%(state)s”."
    )
    text %= {"job": job, "state": status_of(now, now.now).label}
    is_same = now.state == request.POST.get("state", job.state) == State.CANCELLED
    messages.warning(request, operation.refusal if is_same and operation.refusal else text)
    return redirect(page.address_of(request, "change", job.pk))
