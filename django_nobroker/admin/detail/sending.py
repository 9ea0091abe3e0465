"""Sends a message to a job. The log records its name, but not its value, which may be secret."""

from __future__ import annotations

from typing import Any

from django import forms
from django.contrib import messages as notes
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from ...exceptions import QueueError, SerializationError
from ...models import KEY_LENGTH, Job, Step
from ...output.texts import JobTexts
from ...reports.access import may
from ...reports.jobs import steps
from ...transitions import messages
from ...values import payloads
from ..activity import journal
from ..base import sees_secrets
from .base import BaseJobPage

PERMISSION = "send_message"


class MessageForm(forms.Form):
    """The name of a message, and its value, which is cleaned to JSON text."""

    name = forms.CharField(label=_("Name"), max_length=KEY_LENGTH, strip=False)
    value = forms.CharField(
        label=_("Value as JSON"),
        widget=forms.Textarea({"rows": 8, "spellcheck": "false", "autocomplete": "off"}),
        help_text=_("Put a string in double quotes. For a message without a value, enter null."),
    )
    replace = forms.BooleanField(
        label=_("Replace the existing message"),
        required=False,
        help_text=_("Finished steps are not repeated, even if they used the old value."),
    )

    def __init__(self, job: Job, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Also if the job has changed since the form was shown, so that the user is told why not.
        if not (messages.may_replace(job) or "replace" in self.data):
            del self.fields["replace"]

    def clean_value(self) -> str:
        """Return the JSON to store."""
        what = gettext("The value")
        try:
            value = payloads.decode(self.cleaned_data["value"], lambda: what)
            return payloads.encode(value, what)
        except SerializationError as error:
            raise forms.ValidationError(str(error)) from None


def url(page: BaseJobPage, request: HttpRequest, job: Job) -> str:
    """Return the URL of the form if this user may send to a job as it is now, else ""."""
    is_offered = messages.is_recipient(job) and may(request, PERMISSION)
    return page.address_of(request, "send", job.pk) if is_offered else ""


def send(page: BaseJobPage, request: HttpRequest, pk: int) -> HttpResponse:
    """Show the form, with the name that the job last asked for; send a valid message."""
    page.check_access(request, PERMISSION)
    job = page.find(request, str(pk))
    if job is None:
        return page.missing(request, pk)
    if request.method != "POST":
        return page.show(request, job, "message_form", {"form": _blank_form(request, job)})
    form = MessageForm(job, request.POST)
    if form.is_valid():
        try:
            _send(request, job, **form.cleaned_data)
        except QueueError as error:
            form.add_error("name", str(error))
        except SerializationError as error:
            form.add_error("value", str(error))
        else:
            return redirect(page.address_of(request, "change", pk))
    return page.show(request, job, "message_form", {"form": form})


def _blank_form(request: HttpRequest, job: Job) -> MessageForm:
    step = steps.awaited(job)
    if messages.may_replace(job):
        found = Step.objects.using(job._state.db).filter(job=job.pk, kind=Step.Kind.MESSAGE)
        step = found.without_values().order_by("-fence", "-pk").first()
    name = step.name if step else ""
    is_masked = JobTexts(job, with_secrets=sees_secrets(request)).hide(name) != name
    return MessageForm(job, initial={"name": "" if is_masked else name})


def _send(request: HttpRequest, job: Job, name: str, value: str, replace: bool = False) -> None:
    with transaction.atomic(using=job._state.db):
        reached = messages.send(job._state.db, [job.pk], name, value, replace=replace)
        if (state := next(iter(reached.values()), None)) is not None:
            entry = _("Replaced the message “%s”.") if replace else _("Sent the message “%s”.")
            journal.record(request, [(job, entry % JobTexts(job).hide(name))])
    level = notes.WARNING if state is None else notes.SUCCESS
    notes.add_message(request, level, steps.outcome_of_send(job, name, state))
