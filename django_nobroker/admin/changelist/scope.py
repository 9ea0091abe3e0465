"""The summary on a confirmation page: the jobs' queues and errors, and paused queues."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.db.models import Count
from django.utils.translation import gettext as _

from ...models import QueueControl
from ...reports import figures

# Only the N largest groups are listed.
MOST = 10


@dataclass(frozen=True, slots=True)
class Part:
    """The selected jobs with the same queue, task and error class."""

    queue: str
    task: str
    error_class: str
    number: int

    @property
    def count(self) -> str:
        """The formatted count."""
        return figures.number(self.number)


def scope(jobs: Any, *, names_pauses: bool) -> dict[str, Any]:
    """Return the largest groups, whether there are more, and notes on their paused queues."""
    found = jobs.order_by().values_list("queue", "task", "error_class").annotate(number=Count("pk"))
    groups = [Part(*row) for row in found.order_by("-number", "queue")[: MOST + 1]]
    controls = QueueControl.objects.using(jobs.db).filter(queue__in={one.queue for one in groups})
    return {
        "parts": groups[:MOST],
        "has_more_parts": len(groups) > MOST,
        "pauses": [_pause(each) for each in controls.order_by("queue")] if names_pauses else [],
    }


def _pause(control: QueueControl) -> str:
    params = {"queue": control.queue, "who": control.paused_by}
    if control.paused_by:
        return (
            _("%(who)s has paused queue %(queue)s. Its jobs will wait until it is resumed.")
            % params
        )
    return _("Queue %(queue)s is paused. Its jobs will wait until it is resumed.") % params
