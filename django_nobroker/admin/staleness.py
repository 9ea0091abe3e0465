"""Keeps an outdated page from changing the pause or the count of a task, a queue or a key.

Each form posts the controls that its page showed. An action applies only if they are the same.
"""

from __future__ import annotations

from dataclasses import dataclass

from django.db.models import Q
from django.http import HttpRequest
from django.utils.functional import cached_property
from django.utils.translation import gettext as _

from ..db.clock import Now
from ..exceptions import QueueError
from ..models import KeyControl, QueueControl
from ..models.tickets import TASK_KEYS, shown
from ..reports.task_controls import HeldTask, held_tasks, hold_of
from ..transitions.gates.controls import BY_JOB

FIELD = "seen"


@dataclass
class Controls:
    """The controls that people have set in one database, as texts for a hidden field."""

    alias: str

    def of_task(self, task: str) -> str:
        """Return the pause and the throttle of a task."""
        return of_hold(hold_of(task, self._tasks))

    def of_queue(self, queue: str) -> str:
        """Return the pause of a queue."""
        return of_pause(self._queues.get(queue))

    def of_key(self, name: str) -> str:
        """Return the count and the pause of a key, by its shown name. Jobs' pauses don't count."""
        return self._keys.get(name, "")

    @cached_property
    def _tasks(self) -> dict[str, HeldTask]:
        return held_tasks(self.alias)

    @cached_property
    def _queues(self) -> dict[str, QueueControl]:
        return QueueControl.objects.using(self.alias).in_bulk()

    @cached_property
    def _keys(self) -> dict[str, str]:
        return _held_keys(self.alias, Q())


def of_hold(hold: HeldTask | None) -> str:
    """Return the text for a task."""
    return f"{hold.paused_at} {hold.is_paused}" if hold else ""


def of_pause(pause: QueueControl | None) -> str:
    """Return the text for a queue."""
    return f"{pause.paused_at} {pause.paused_until}" if pause else ""


def of_gate(alias: str, gate: str) -> str:
    """Return the text for a key, by its stored name. Unlike `Controls`, it reads no other key."""
    return _held_keys(alias, Q(gate=gate)).get(shown(gate), "")


def _held_keys(alias: str, condition: Q) -> dict[str, str]:
    is_paused = Q(paused_until__gt=Now()) & ~Q(paused_by__startswith=BY_JOB)
    keys = KeyControl.objects.using(alias).filter(condition).exclude(TASK_KEYS)
    keys = keys.filter(is_paused | Q(override__isnull=False)).annotate(is_held=is_paused)
    rows = keys.values_list("gate", "override", "is_held", "paused_until")
    return {
        shown(gate): f"{count} {until if is_held else None}" for gate, count, is_held, until in rows
    }


def refuse_if_changed(request: HttpRequest, name: str, controls: str) -> None:
    """Raise QueueError if the form has seen other controls. A post without the field passes."""
    if request.POST.get(FIELD, controls) != controls:
        text = _("Nothing was done because %s changed in the meantime. Check it, and try again.")
        raise QueueError(text % name)
