"""Describes the steps of a resumable job. Results and cursors are left out: they may be secret."""

from __future__ import annotations

from typing import Any

from django.utils.translation import gettext as _

from ..models import Job, Step
from ..values.failures import in_a_line
from .figures import duration, instant, number

# A job may have a step for every item of a long list.
SHOWN = 100
FIELDS = ("name", "kind", "rows_done", "rows_total", "seconds_left", "wake_at", "finished_at")


def latest(job: Job) -> list[Step]:
    """Return the job's last steps, oldest first."""
    steps = Step.objects.using(job._state.db).filter(job=job.pk).defer("value")
    return list(steps.order_by("-pk")[:SHOWN])[::-1]


def as_dict(step: Step) -> dict[str, Any]:
    """Return a step for JSON output."""
    return {name: getattr(step, name) for name in FIELDS}


def describe(step: Step) -> str:
    """Return a step as one line of text."""
    return f"{in_a_line(step.name)}: {_status(step)}"


def _status(step: Step) -> str:
    if step.kind == Step.Kind.EACH:
        values = {"done": number(step.rows_done), "total": number(step.rows_total)}
        if step.finished_at is not None:
            return _("done, %(done)s of %(total)s rows") % values
        values["left"] = duration(step.seconds_left)
        return _("%(done)s of %(total)s rows, about %(left)s left") % values
    if step.finished_at is None and step.wake_at is not None:
        return _("sleeping until %s") % instant(step.wake_at)
    return _("done")
