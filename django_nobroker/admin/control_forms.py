"""Reads the buttons that pause, resume and resize a queue, a key or a task."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from django import forms
from django.contrib import messages
from django.core.exceptions import ValidationError
from django.http import HttpRequest
from django.utils.translation import gettext as _

from ..exceptions import QueueError
from ..reports import formatting

# The units in `pause_form.html`, in seconds.
UNITS = {"s": 1, "min": formatting.MINUTE, "h": formatting.HOUR, "d": formatting.DAY}


class Control(NamedTuple):
    """What a user has asked for."""

    action: str
    by: str
    # The length of a pause; None if it lasts until a resume.
    seconds: float | None = None
    # The new count of a key or a throttle.
    slots: int = 0

    @property
    def paused_message(self) -> str:
        """The message for a pause that has begun."""
        if self.seconds:
            return _("Paused for %s.") % formatting.duration(self.seconds)
        return _("Paused.")


def parse(request: HttpRequest, count_action: str) -> Control:
    """Return the posted control, or raise ValidationError.

    `count_action` is the name of this page's action that takes a count, such as "throttle".
    """
    control = Control(request.POST.get("action", ""), request.user.get_username())
    if control.action in ("pause", "resume") and not resumes_now(request):
        return pause(request)
    if control.action == count_action:
        count = forms.IntegerField(min_value=1).clean(request.POST.get("count"))
        return control._replace(slots=count)
    return control


def resumes_now(request: HttpRequest) -> bool:
    """Return whether *Resume* was pressed without a time. With one, it sets the pause's end."""
    return request.POST.get("action") == "resume" and not request.POST.get("seconds", "").strip()


def pause(request: HttpRequest) -> Control:
    """Return the posted pause, or raise ValidationError."""
    advice = _("Enter the length of the pause as a number, and choose its unit.")
    field = forms.FloatField(
        required="sets_end" in request.POST, error_messages={"required": advice, "invalid": advice}
    )
    # The number is in seconds unless the form has a unit.
    length = field.clean(request.POST.get("seconds"))
    unit = UNITS.get(request.POST.get("unit", "s"))
    if unit is None:
        raise ValidationError(advice)
    seconds = None if length is None else length * unit
    return Control("pause", request.user.get_username(), seconds)


@contextmanager
def reporting_refusals(request: HttpRequest) -> Iterator[None]:
    """Show the error of a control that is invalid or outdated, instead of raising it."""
    try:
        yield
    except QueueError as error:
        messages.error(request, str(error))
    except ValidationError as error:
        messages.error(request, " ".join([_("Nothing was done."), *error.messages]))
