"""What a job's page shows."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any

from django.contrib.admin.utils import quote
from django.http import HttpRequest
from django.urls import NoReverseMatch
from django.utils.html import format_html, format_html_join
from django.utils.text import Truncator

from ... import log, transitions
from ...models import Attempt
from ...output.texts import JobTexts
from ...reports import gates
from ...reports.access import may
from ...reports.errors.last_error import LastError, last_tracebacks
from ...reports.errors.tracebacks import without_worker_frames
from ...reports.formatting import moment
from ...reports.jobs.facts import facts
from ...reports.jobs.graph import Graph
from ...reports.jobs.logs import logs_of
from ...reports.jobs.reasons import explain, obstacles, runs_long
from ...reports.jobs.states import status_of
from ...reports.jobs.summaries import MAX_FETCHED, crash_note
from ...transitions import termination
from ...transitions.unwanted import is_unwanted
from ...values.failures import MAX_TRACEBACK
from ...values.keys import whole_number_in
from ..annotated import TimedJob
from ..base import sees_secrets
from ..display import cells, graphs
from ..operations import DISCARD, RETRY, RUN_NOW, STOP
from ..subjects import subject_url
from . import job_actions, payload_editing, sending
from .base import BaseJobPage
from .excerpts import excerpt
from .timeline import timeline

# The most characters of the arguments that the top of the page shows.
MAX_CALL = 200
# Seconds for which a page refreshes after its job's end, if a log or traceback may still be saved.
LIVE_AFTER_END = 15
# What `status_of` reads.
STATUS_COLUMNS = ("state", "available_at", "attempts", "unknown_since")


def context_of(pages: BaseJobPage, request: HttpRequest, job: TimedJob) -> dict[str, Any]:
    """Return the template context for a job."""
    now, texts = job.now, JobTexts(job, with_secrets=sees_secrets(request)).with_steps()

    def text_url(which: str) -> str:
        return pages.address("text", job.pk, which)

    # The graph, the reasons and the details all need them.
    job.prefetched_tickets = gates.tickets_of(job)
    graph = Graph(job._state.db, job, 1, with_secrets=sees_secrets(request))
    is_stopping = job_actions.is_stopping(job)
    actions = [
        (operation, pages.address_of(request, "act", job.pk, operation.name))
        for operation in job_actions.offered(request, job, stopping=is_stopping)
    ]
    main = (RETRY, STOP, DISCARD) if job.state in RETRY.states else (RUN_NOW,)
    history = _history_context(request, job, texts, text_url)
    is_editor = may(request, "edit_job_payload") and job.state in transitions.EDITABLE
    edit_refusal = payload_editing.refusal(request, job) if is_editor else ""
    return {
        **history,
        "is_live": is_stopping or history["is_live"],
        "is_stopping": is_stopping,
        "is_unwanted": is_unwanted(job),
        "call": _call(job),
        "ended": moment(job.finished_at, now),
        "graph": graphs.drawing(pages, graph),
        "graph_url": pages.address_of(request, "graph", job.pk) if graph.is_cut else "",
        "status": status_of(job, now),
        "badge": cells.badge(status_of(job, now), is_stopping=is_stopping),
        "reasons": list(_reasons(pages, request, job)),
        "runs_long": runs_long(job, now),
        "actions": actions,
        "seen_fields": job_actions.seen_fields(job).items(),
        "main_actions": [each for each in actions if each[0] in main],
        "other_actions": [each for each in actions if each[0] not in main],
        "may_edit": is_editor and not edit_refusal,
        "edit_refusal": edit_refusal,
        "send_url": sending.url(pages, request, job),
        "facts": list(_facts(pages, request, job, texts, graph)),
        "payload": excerpt(texts.payload, text_url("payload")),
        "like_url": pages.address_of(request, "like", job.pk),
        "result": excerpt(texts.json(texts.result_text or ""), text_url("result")),
        "progress": cells.progress(job.progress, texts.text(job.progress_note)),
    }


def _reasons(pages: BaseJobPage, request: HttpRequest, job: TimedJob) -> Iterator[str]:
    """Yield why the job hasn't finished, with links to the jobs that it waits for."""
    for obstacle in obstacles(job, job.now):
        blockage = obstacle.blockage
        if blockage is None or not blockage.holders:
            yield explain(job, obstacle, job.now)
            continue
        before, _marker, after = blockage.text.partition(gates.HOLDERS)
        links = ((link,) for link in _holders(pages, request, blockage, job.now))
        yield format_html("{}{}{}", before, format_html_join(", ", "{}", links), after)


def _holders(
    pages: BaseJobPage, request: HttpRequest, blockage: gates.Blockage, now: datetime
) -> Iterator[str]:
    """Yield a link to each holder, with its state. A hidden one is only named."""
    jobs = pages.get_queryset(request).filter(pk__in=blockage.holders)
    visible = {job.pk: job for job in jobs.only(*STATUS_COLUMNS)}
    for pk in blockage.holders:
        name = gates.job_name(pk)
        if pk not in visible:
            yield name
            continue
        link = format_html('<a href="{}">{}</a>', pages.address_of(request, "change", pk), name)
        if blockage.is_dead:
            yield link
        else:
            yield format_html("{} ({})", link, status_of(visible[pk], now).label)


def _facts(
    pages: BaseJobPage, request: HttpRequest, job: TimedJob, texts: JobTexts, graph: Graph
) -> Iterator[tuple[str, Any, str]]:
    """Yield the label, value and URL of each detail that has something to show."""
    for fact in facts(job, texts):
        value, url = fact.display, ""
        if fact.name == "subject":
            # A link would spell out the masked part.
            if fact.value == job.subject:
                url = subject_url(request, pages.admin_site, job.subject)
        elif isinstance(fact.value, str) and fact.value in graph.batch_ids:
            url = graphs.batch_url(pages, fact.value)
        elif fact.page:
            name, *args = fact.page
            # A custom AdminSite may not have that page.
            with suppress(NoReverseMatch):
                model, page = name.split("_", 1)
                url = pages.address(page, *map(quote, args), model=model)
        if fact.name in {"task", "handler"}:
            value = cells.breakable(value)
        elif isinstance(value, datetime):
            value = moment(value, job.now)
        if value:
            yield fact.label, value, url


def _call(job: TimedJob) -> str:
    """Return the job as a function call. As in lists, its arguments are masked for everyone."""
    name = cells.task_or_handler(job.task, job.queue)
    arguments = JobTexts(job).arguments if len(job.payload_text) <= MAX_FETCHED else "…"
    arguments = Truncator(arguments).chars(MAX_CALL)
    return f"{name.rpartition('.')[2]}({arguments})" if name else arguments


def _history_context(
    request: HttpRequest, job: TimedJob, texts: JobTexts, text_url: Callable[[str], str]
) -> dict[str, Any]:
    """Return the last error, the timeline with its logs, and whether these may still change."""
    before = whole_number_in(request.GET.get("before", ""))
    logs, stop = logs_of(job, with_secrets=sees_secrets(request)), termination.request_of(job)
    is_live = job.finished_at is None
    if job.finished_at and (logs or stop or log.is_enabled()):
        is_live = (job.now - job.finished_at).total_seconds() < LIVE_AFTER_END
    return {
        **_error_context(job, texts, text_url, stop if stop and stop.traceback else None),
        "timeline": timeline(job, job.now, texts, text_url, before, logs),
        "has_log_gap": any(one.follows_gap for one in logs),
        "is_live": is_live,
    }


def _error_context(
    job: TimedJob, texts: JobTexts, text_url: Callable[[str], str], stop: Attempt | None
) -> dict[str, Any]:
    """Return the last error, the errors behind it, its line of code and its traceback."""
    if stop is None:
        name, message = job.error_class, job.last_error
        traceback = last_tracebacks(job._state.db, {job.pk: message}).get(job.pk, "")
    else:
        name, message, traceback = stop.error_class, stop.message, stop.traceback or ""
    error = LastError(name, texts.text(message or ""), traceback, texts)
    frame, shown = error.frame, without_worker_frames(texts.text(traceback))
    return {
        "error": excerpt(error.message, text_url("error")),
        "error_note": "" if stop else crash_note(job),
        "was_terminated": stop is not None,
        "behind": [line for line in error.behind if not frame or line != frame.code.strip()],
        "frame": frame,
        # The timeline offers a longer one as a download.
        "traceback": shown if len(traceback) <= MAX_TRACEBACK else "",
    }
