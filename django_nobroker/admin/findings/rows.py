"""Turns findings into the rows of `health.html`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _

from ...models import UNFINISHED, DeadLetter, Job
from ...reports.access import may
from ...reports.health import Finding, Kind, Level
from ...reports.health.findings import MOST_OF_A_KIND
from ...reports.health.kinds import Target
from ...reports.jobs.states import Status
from .. import databases
from ..annotated import ListedJob
from ..base import BaseAdmin
from ..changelist.filters import ByTask
from ..display import cells
from ..navigation import Bar
from . import visibility, wording
from .links import Button, Links

# Up to N rows of each kind are shown, until the user asks for more.
MOST_ROWS = 5
# These are as red as a failing task, which is how the overview may show the same failures.
FAILING_QUEUES = (Kind.FAILING_QUEUE, Kind.FREQUENT_FAILURES)


class Row(NamedTuple):
    """The cells of a finding. `style` is the status whose colour its label takes."""

    finding: Finding
    style: str
    is_dormant: bool
    label: str
    name: str
    caption: str
    figure: str
    detail: str
    when: tuple[str, str]
    buttons: list[Button]


def context(
    pages: BaseAdmin,
    request: HttpRequest,
    findings: Sequence[Finding],
    retrying: Collection[str] = (),
) -> dict[str, Any]:
    """Return the rows that the user may see, and the most serious kind that is hidden.

    `retrying` names the failing tasks that have jobs with attempts left.
    """
    bar = Bar(pages.admin_site, request)
    visible = visibility.visible(bar, findings)
    hidden = Counter(one.kind for one in findings) - Counter(one.kind for one in visible)
    letters = _letters_of_failing_tasks(visible)
    visible = [one for one in visible if one is not letters.get(one.task)]
    most = MOST_OF_A_KIND if "more" in request.GET else MOST_ROWS
    shown = [
        one
        for _kind, same in groupby(visible, lambda one: one.kind)
        for one in _in_steady_order([*same], most)
    ]
    jobs = _failed_jobs(
        pages, request, [one.job for one in shown if one.job and one.kind.display.shows_error]
    )
    _count_blocked(bar, shown)
    links = Links(pages)
    rows = []
    for finding in shown:
        error = ""
        if job := jobs.get(finding.job):
            is_retrying = finding.task in retrying or job.state in UNFINISHED
            error = _error(links, bar, finding, job, is_retrying=is_retrying)
        row = _row(links, request, finding, error)
        if finding.kind == Kind.FAILING_TASK and finding.task in letters:
            dead = _row(links, request, letters[finding.task], "")
            row = _with_letters(row, dead, is_retrying=finding.task in retrying)
        rows.append(row)
    return {
        "findings": rows,
        "findings_left_out": len(visible) - len(shown),
        "can_show_more": most == MOST_ROWS,
        "hidden_finding": next((kind for kind in hidden if kind.level != Level.NOTE), None),
    }


def _count_blocked(bar: Bar, findings: Sequence[Finding]) -> None:
    """Count a held task's blocked jobs as its list does, including those at its other gates."""
    held = [one for one in findings if one.task and one.kind.display.target == Status.BLOCKED]
    if not held:
        return
    table = bar.table(ByTask, [Status.BLOCKED])
    for one in held:
        found, is_capped, _url = table[one.task, Status.BLOCKED]
        one.figures["jobs"] = max(found, one.figures["jobs"]) if is_capped else found
        one.figures["or_more"] = is_capped


def _letters_of_failing_tasks(findings: Sequence[Finding]) -> dict[str, Finding]:
    """Return the findings about dead letters that need no row of their own, by task."""
    failing = {one.task for one in findings if one.kind == Kind.FAILING_TASK and one.task}
    return {
        one.task: one for one in findings if one.kind == Kind.DEAD_LETTERS and one.task in failing
    }


def _with_letters(failing: Row, dead: Row, *, is_retrying: bool) -> Row:
    """Join the two rows of a task. A pause comes first only while it can save failed jobs."""
    detail = format_html("{}<div>{}</div>", failing.detail, dead.figure)
    first, second = (failing, dead) if is_retrying else (dead, failing)
    buttons = [*first.buttons, *second.buttons]
    return failing._replace(detail=detail, buttons=buttons)


def _in_steady_order(findings: list[Finding], most: int) -> list[Finding]:
    """Return the worst N findings of a kind by name, the dormant ones last.

    In the order of their figures, two rows could swap just as the user clicks a button.
    """
    worst = sorted(findings, key=wording.is_dormant)[:most]
    return sorted(worst, key=lambda one: (wording.is_dormant(one), one.subject))


def _row(links: Links, request: HttpRequest, one: Finding, error: str) -> Row:
    kind, now = one.kind, datetime.now(UTC)
    shows_error = kind.display.shows_error
    words, (name, caption) = wording.words(one, now), _names(one)
    figure = words.figure
    if one.task and kind.about == "queue":
        task = cells.link(links.url("job", "task", one.task), one.task.rpartition(".")[2])
        text = _("{figure}, last {task}") if shows_error else _("{figure}, mostly {task}")
        figure = format_html(text, figure=figure, task=task)
    buttons = [each for each in links.remedies(one) if each.url and may(request, each.permission)]
    if (url := links.evidence(one)) and all(url != each.url for each in buttons):
        text = _("Show the job") if kind.display.target == Target.JOB else _("Show the jobs")
        figure = format_html("{} · {}", figure, cells.link(url, text))
    if error and words.detail:
        error = format_html("{}<div>{}</div>", error, words.detail)
    calm_style = "scheduled" if kind.level == Level.NOTE else "retrying"
    return Row(
        finding=one,
        style="dead" if kind.is_urgent or kind in FAILING_QUEUES else calm_style,
        is_dormant=wording.is_dormant(one),
        label=words.label,
        name=cells.link(links.subject(one), name),
        caption=caption,
        figure=figure,
        detail=error if error and shows_error else words.detail,
        when=wording.when(one, now),
        buttons=buttons,
    )


def _names(one: Finding) -> tuple[str, str]:
    """Return the name of a finding's subject, and what sort of thing that is."""
    about, (module, _dot, task) = one.kind.about, one.task.rpartition(".")
    if about == "job":
        return task or one.queue or one.subject, _("Job %s") % one.job
    if about == "task" and module:
        return task, _("Task in %s") % module
    about = "queue" if about == "task" and not task else about
    return one.subject or databases.current(), str(wording.SUBJECTS[about])


def _error(links: Links, bar: Bar, one: Finding, job: ListedJob, *, is_retrying: bool) -> str:
    """Return the error of a finding's latest job, and say that the others may have other causes."""
    error = cells.error(job)
    if one.kind == Kind.DEAD_LETTERS:
        # Its button already links to the causes.
        return format_html(_("Latest: {}"), error) if one.figures["jobs"] > 1 else error
    error = format_html(_("Latest: {}"), error)
    if not is_retrying and bar.visible(DeadLetter, "deadletter_groups") is None:
        return error
    link = cells.link(links.causes(one, of_retries=is_retrying), _("See the causes"))
    return format_html("{} {}", error, link)


def _failed_jobs(
    pages: BaseAdmin, request: HttpRequest, ids: list[int]
) -> dict[int | None, ListedJob]:
    """Return those of these jobs that have an error, which is masked for this user."""
    if not ids:
        return {}
    listing: Any = pages.admin_site.get_model_admin(Job)
    jobs = listing.get_queryset(request).order_by().filter(pk__in=ids).exclude(error_class="")
    return {job.pk: job for job in listing.read(request, jobs)}
