"""Exports jobs as a JSON file, with secrets masked according to the user's permissions."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy

from ...models import Job
from ...output.texts import JobTexts, printable
from ...reports.errors import LastError, last_tracebacks
from ...reports.figures import counted, number
from ..pages import sees_secrets
from .actions import answer_fields, coverage

# Limits per file, which is built within one request.
MOST_JOBS = 10_000
MOST_BYTES = 64 * 1024 * 1024
# The name of a file that may lack some of the jobs.
INCOMPLETE = "jobs-incomplete.json"
# A small batch size, because payloads can be large.
CHUNK = 20

PLAIN = (
    "id",
    "job_id",
    "queue",
    "task",
    "subject",
    "state",
    "priority",
    "attempts",
    "max_attempts",
    "error_class",
)
TIMES = ("created_at", "available_at", "started_at", "finished_at")


@admin.action(description=gettext_lazy("Export selected jobs as JSON"), permissions=["view"])
def export(pages: Any, request: HttpRequest, jobs: Any) -> HttpResponse:
    """Ask for confirmation, then return the jobs as a download."""
    if "confirmed" in request.POST:
        return _file(request, jobs, pages.current_list(request))
    count = jobs.count()
    text = ngettext_lazy("Export the job?", "Export %(count)s jobs?", "number")
    explanation = _("The JSON file contains the job details that you have permission to view.")
    if count > MOST_JOBS:
        explanation = _(
            "Only the first %(most)s jobs will be exported. Filter the list to export the rest."
        ) % {"most": number(MOST_JOBS)}
    warning = _(
        "A file holds up to about %(size)s MiB. If jobs may be missing from it, "
        "it is named %(name)s."
    ) % {"size": MOST_BYTES // 2**20, "name": INCOMPLETE}
    context = {
        **coverage(pages, request),
        "only_sample": True,
        "title": _("Export"),
        "question": counted(text, count),
        "explanation": f"{explanation} {warning}",
        "button": _("Download"),
        "fields": answer_fields(request, "export", confirmed="yes"),
        "back": request.get_full_path(),
    }
    shown: HttpResponse = pages.render(request, "question", context)
    return shown


def _file(request: HttpRequest, jobs: Any, cl: Any) -> HttpResponse:
    ids = list(jobs.values_list("pk", flat=True)[: MOST_JOBS + 1])
    texts, size = [], 0
    for text in _described(request, jobs.db, ids[:MOST_JOBS]):
        texts.append(text)
        size += len(text)
        if size > MOST_BYTES:
            break
    is_across = request.POST.get("select_across") == "1"
    is_partial = cl.sample or (is_across and (cl.is_cut or cl.most_read))
    is_complete = len(texts) == len(ids) and not is_partial
    name = "jobs.json" if is_complete else INCOMPLETE
    head = json.dumps({"complete": is_complete}).removesuffix("}")
    body = head + ', "jobs": [\n' + ",\n".join(texts) + "\n]}\n"
    response = HttpResponse(body, content_type="application/json")
    response["Content-Disposition"] = f'attachment; filename="{name}"'
    response["X-Content-Type-Options"] = "nosniff"
    return response


def _described(request: HttpRequest, alias: str, ids: list[int]) -> Iterator[str]:
    """Yield each job as JSON, in the order of `ids`; skip deleted jobs."""
    for start in range(0, len(ids), CHUNK):
        batch = ids[start : start + CHUNK]
        found = {job.pk: job for job in Job.objects.using(alias).filter(pk__in=batch).iterator()}
        tracebacks = last_tracebacks(alias, {pk: job.last_error for pk, job in found.items()})
        for pk in batch:
            if pk in found:
                yield json.dumps(described(request, found.pop(pk), tracebacks.get(pk, "")))


def described(request: HttpRequest, job: Job, traceback: str) -> dict[str, Any]:
    """Return the exported fields of a job, masked for this user."""
    values = {name: getattr(job, name) for name in PLAIN}
    times = {name: getattr(job, name) for name in TIMES} | {"available_at": job.due_at}
    job_texts = JobTexts(job, with_secrets=sees_secrets(request)).with_steps()
    message = job.last_error and job_texts.hide(job.last_error)
    error = LastError(job.error_class, printable(message or ""), traceback, job_texts)
    return {
        **values,
        **{name: time and time.isoformat() for name, time in times.items()},
        "payload": job_texts.payload_value,
        "metadata": job_texts.metadata,
        "error": message,
        "error_details": error.details,
        "result": job_texts.value(job.result),
    }
