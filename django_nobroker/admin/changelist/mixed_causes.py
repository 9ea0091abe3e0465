"""Finds out whether the jobs of a confirmation have several causes.

It reads a limited number of errors, so its counts cover only the jobs that it has read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from django.db.models import Q
from django.http import HttpRequest

from ...models import JobQuerySet, State
from ...reports.errors import causes
from . import scanning
from .groups import MOST_LETTERS
from .lists import JobListAdmin

# Up to N errors are read, an equal number for each queue, task and error class.
MOST_READ = 600
# A done job may still have the error of an earlier attempt.
_HAS_ERROR = ~Q(state=State.DONE) & (~Q(error_class="") | Q(last_error__isnull=False))


class JobCause(NamedTuple):
    """A cause, and its jobs that were read. It has no text if a subclass hides errors."""

    queue: str
    task: str
    error_class: str
    text: str
    ids: Sequence[int]


class Mix(NamedTuple):
    """The largest causes of some jobs, if they have more than one."""

    shown: Sequence[JobCause] = ()
    # These two include the causes that are too small to be shown.
    cause_count: int = 0
    jobs_read: int = 0

    @property
    def examples(self) -> list[int]:
        """The ID of the newest job of each cause that is shown."""
        return [max(cause.ids) for cause in self.shown]


def read_causes(pages: JobListAdmin, request: HttpRequest, jobs: JobQuerySet, count: int) -> Mix:
    """Return the causes of `count` jobs. The result is empty unless there are several."""
    chosen = request.GET.get("cause", "")
    # Without the other jobs of its group, one cause may look like several.
    if count < 2 or (chosen and not chosen.startswith("not.")):
        return Mix()
    failed = jobs.filter(_HAS_ERROR)
    if count > MOST_LETTERS:
        failed = failed.filter(scanning.newest(failed.order_by("-id"), MOST_LETTERS) or Q())
    shows_errors = pages.shows_errors(request)
    found = [
        JobCause(queue, task, error_class, cause.text if shows_errors else "", cause.ids)
        for (queue, task, error_class), own in causes.by_group(failed, MOST_READ).items()
        for cause in own
    ]
    if len(found) < 2:
        return Mix()
    found.sort(key=lambda cause: (-len(cause.ids), -max(cause.ids)))
    return Mix(found[: causes.MOST_SHOWN], len(found), sum(len(cause.ids) for cause in found))
