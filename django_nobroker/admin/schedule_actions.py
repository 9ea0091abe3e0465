"""The actions on periodic jobs. Each changes one at a time, logs it, and says what it left."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.db import transaction
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _

from ..exceptions import QueueError
from ..models import KEY_LENGTH, UNFINISHED, Job, Schedule
from ..models.queryset import has_subject
from ..transitions import periodic, schedule_changes
from . import control_forms, databases, staleness
from .activity import journal
from .operations import pauses

# A message names up to N periodic jobs.
MOST_NAMED = 10


def run_now(request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
    """Enqueue a job for each; their slots stay as they are."""

    def check(locked: Schedule) -> None:
        staleness.refuse_if_logged(request, locked.name, locked)

    def run(alias: str, schedule: Schedule) -> bool:
        return periodic.run_now(alias, schedule.name, check) is not None

    unfinished = _("Not enqueued, because the last job is unfinished")
    enqueued = _apply(request, schedules, run, _("Enqueued"), unfinished)
    for note in pauses(databases.current(), {schedule.queue for schedule in enqueued}):
        messages.warning(request, note)


def pause(request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
    """Stop them until they are resumed, and warn if that drops slots which they would catch up."""
    user = request.user.get_username()[:KEY_LENGTH]

    def pause_one(alias: str, schedule: Schedule) -> bool:
        return schedule_changes.pause_schedule(alias, schedule.name, by=user)

    paused = _apply(request, schedules, pause_one, _("Paused"), _("Already paused"))
    catching_up = [schedule.name for schedule in paused if schedule.times.catch_up]
    if catching_up:
        text = _(
            "A pause drops slots, even with catch_up: %s. To postpone slots instead, resume the "
            "periodic job, and pause its task or queue."
        )
        messages.warning(request, text % _listed(catching_up))


def resume(request: HttpRequest, schedules: QuerySet[Schedule]) -> None:
    """Resume them from their next slots."""

    def resume_one(alias: str, schedule: Schedule) -> bool:
        staleness.refuse_if_changed(request, schedule.name, str(schedule.paused_at))
        if schedule.paused_at:
            staleness.refuse_if_logged(request, schedule.name, schedule)
        return schedule_changes.resume_schedule(alias, schedule.name)

    _apply(request, schedules, resume_one, _("Resumed"), _("Not paused"))


def _apply(
    request: HttpRequest,
    schedules: QuerySet[Schedule],
    change: Callable[[str, Schedule], bool],
    done: str,
    not_done: str,
) -> list[Schedule]:
    """Apply `change` to each schedule, log it and report the outcome; return those that changed."""
    alias = databases.current()
    changed: list[Schedule] = []
    left: list[Schedule] = []
    for schedule in schedules:
        with control_forms.reporting_refusals(request):
            with transaction.atomic(using=alias):
                if is_done := change(alias, schedule):
                    journal.record(request, [(schedule, f"{done}.")])
            (changed if is_done else left).append(schedule)
    if changed:
        messages.success(request, f"{done}: {_listed([schedule.name for schedule in changed])}.")
    if left:
        messages.warning(request, f"{not_done}: {_listed([schedule.name for schedule in left])}.")
    return changed


def selection(request: HttpRequest, listed: QuerySet[Schedule]) -> QuerySet[Schedule]:
    """Return an action's schedules. Report those that are gone; raise QueueError if all are."""
    if request.POST.get("select_across") == "1":
        return listed
    ticked = set(request.POST.getlist(ACTION_CHECKBOX_NAME))
    selected = listed.filter(pk__in=ticked)
    if gone := ticked - set(selected.values_list("pk", flat=True)):
        text = _("Deleted in the meantime: %s.") % _listed(sorted(gone))
        if gone == ticked:
            raise QueueError(f"{_('Nothing was done.')} {text}")
        messages.warning(request, text)
    return selected


def refuse_those_of_settings(selected: QuerySet[Schedule]) -> None:
    """Raise QueueError for a deletion of which Django would blame the user's permissions."""
    if names := list(selected.filter(from_settings=True).values_list("pk", flat=True)):
        text = _(
            "Nothing was deleted, because the PERIODIC setting defines %s. Remove an entry there, "
            "or pause it here."
        )
        raise QueueError(text % _listed(names))


def warn_of_unfinished_jobs(
    request: HttpRequest, schedules: Iterable[Schedule], jobs_url: Callable[[Schedule], str]
) -> None:
    """Before a deletion, say which of the schedules leave jobs that will still run."""
    links = [
        format_html('<a href="{}">{}</a>', jobs_url(schedule), schedule.name)
        for schedule in islice(filter(_has_unfinished_job, schedules), MOST_NAMED + 1)
    ]
    if links:
        text = _(
            "Deleting a periodic job doesn't cancel its jobs. These have unfinished ones, "
            "which will still run unless you cancel them: {}."
        )
        names = format_html_join(", ", "{}", zip(_first(links)))
        messages.warning(request, format_html(text, names))


def _has_unfinished_job(schedule: Schedule) -> bool:
    if schedule.last_job is None:
        return False
    jobs = Job.objects.using(schedule._state.db).filter(has_subject(schedule.subject))
    return jobs.filter(state__in=UNFINISHED).exists()


def _listed(names: Sequence[str]) -> str:
    return ", ".join(_first(names))


def _first(names: Sequence[str]) -> Sequence[str]:
    """Return as many names as a message shows."""
    return [*names[:MOST_NAMED], "…"] if len(names) > MOST_NAMED else names
