"""The form of a periodic job. It refuses what no worker could run, and moves no time unasked."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from django import forms
from django.conf import settings
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from .. import conf
from ..compat import cached_property
from ..exceptions import QueueError, SerializationError, UnknownTask
from ..masking import masks
from ..models import Schedule
from ..output.texts import JobTexts
from ..tasks.calls import ignored_keys
from ..tasks.periodic import DEFAULTS, Columns, inherits, terms_of
from ..values import payloads
from ..values.jitter import MOST_JITTER
from ..values.recurrence import (
    BOUNDS,
    INTERVAL,
    MOST_SECONDS,
    Times,
    checked_bound,
    checked_cron,
    checked_every,
    checked_name,
    checked_start,
    checked_timezone,
    step_warning,
)
from ..values.schedule_options import COLUMNS
from . import databases, edits, staleness

if TYPE_CHECKING:
    _Form = forms.ModelForm[Schedule]
else:
    _Form = forms.ModelForm

WRITTEN = ("name", "task", *(column.name for column in COLUMNS if column.is_editable))
# The form shows the columns `every` and `interval` as a number and a unit.
FIELDS = tuple("unit" if name == "interval" else name for name in WRITTEN)


class ScheduleForm(_Form):
    """Validates that a worker could run the periodic job, with errors per field."""

    # Set for each request.
    sees_secrets = False

    queue = forms.CharField(
        label=gettext_lazy("Queue"),
        required=False,
        help_text=gettext_lazy("Leave blank to use the task's queue, or the default queue."),
    )
    priority = forms.IntegerField(
        label=gettext_lazy("Priority"),
        required=False,
        min_value=-100,
        max_value=100,
        help_text=gettext_lazy("Leave blank to use the task's priority, or 0."),
    )
    every = forms.IntegerField(
        label=gettext_lazy("Interval"),
        help_text=gettext_lazy("In seconds, unless the periodic job has another unit."),
        required=False,
        min_value=1,
        max_value=MOST_SECONDS,
    )
    unit = forms.ChoiceField(
        label=gettext_lazy("Unit"),
        required=False,
        choices={
            "": gettext_lazy("Seconds"),
            "day": gettext_lazy("Days"),
            "week": gettext_lazy("Weeks"),
            "month": gettext_lazy("Months"),
            "year": gettext_lazy("Years"),
        },
        help_text=gettext_lazy("Days, weeks, months and years follow the calendar from the start."),
    )
    catch_up = forms.IntegerField(
        label=gettext_lazy("Catch up in seconds"),
        required=False,
        min_value=1,
        max_value=MOST_SECONDS,
        help_text=gettext_lazy(
            "After an outage, run every missed slot that is at most this late. A day has 86400 "
            "seconds. This turns on overlap."
        ),
    )
    jitter = forms.IntegerField(
        label=gettext_lazy("Jitter in seconds"),
        required=False,
        min_value=0,
        max_value=MOST_JITTER,
        help_text=gettext_lazy("Delay each run by up to this long, to spread many periodic jobs."),
    )
    reveals = forms.BooleanField(label=edits.REVEALS, help_text=edits.REVEALS_HELP, required=False)

    class Meta:
        model = Schedule
        fields = FIELDS
        labels = {"payload_text": gettext_lazy("Payload as JSON")}
        help_texts = {
            "task": gettext_lazy(
                "A dotted path, such as shop.tasks.report. Leave blank to pass the payload to the "
                "queue's handler."
            ),
            "payload_text": gettext_lazy(
                'For a task, its arguments: {"args": [1], "kwargs": {"copy": true}}'
            ),
            "cron": gettext_lazy(
                "Alternatively, a cron expression (minute, hour, day, month, weekday). For "
                "example, 0 7 * * 1-5 runs at 7:00 from Monday to Friday."
            ),
            "timezone": gettext_lazy("The time zone of the cron expression or the calendar."),
            "overlap": gettext_lazy("Run even if the previous job is unfinished."),
        }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # The columns that a task can supply, resolved from the task and the form.
        self.terms: Columns = {}
        self.inherits: str | None = None
        # Shown after saving.
        self.warnings: list[str] = []
        self.original = self.instance.payload_text if self.instance.pk else "null"
        # Read here, because validation changes the instance.
        self.stored_times = self.instance.times if self.instance.pk else Times()
        # The interval with its unit. A subclass may make it read-only.
        self.interval = self.stored_times.every
        self._name_time_zone()
        if self.instance.pk:
            self._show_times()
            texts = JobTexts(self.instance, with_secrets=self.sees_secrets)
            self.initial["payload_text"] = texts.editable_payload
            self.initial.update(dict.fromkeys(self.instance.inherited))
        else:
            # Replace the DatabaseDefault placeholder: validation reads the previous task.
            self.instance.task = ""

    def _name_time_zone(self) -> None:
        """Say which zone the times are entered in, because it may not be the schedule's."""
        texts = {
            "start": _("In %s time. Nothing runs earlier, and an interval counts from it."),
            "end": _("In %s time. Nothing runs at or after it."),
        }
        for name in texts.keys() & self.fields.keys():
            self.fields[name].help_text = texts[name] % timezone.get_current_timezone_name()

    def _show_times(self) -> None:
        times = self.stored_times
        self.initial.update(every=times.every, unit="", catch_up=times.catch_up)
        if interval := INTERVAL.fullmatch(str(times.every)):
            self.initial.update(every=int(interval[1]), unit=interval[2])
        for name, instant in (("start", times.start), ("end", times.end)):
            self.initial[name] = instant
            if instant and not settings.USE_TZ:
                self.initial[name] = timezone.make_naive(instant)

    def clean_name(self) -> Any:
        name = _checked(lambda: checked_name(self.cleaned_data["name"]))
        if Schedule.objects.using(databases.current()).filter(pk=name).exists():
            raise self.instance.unique_error_message(Schedule, ("name",))
        return name

    def validate_unique(self) -> None:
        """Do nothing: `clean_name` checks the jobs' database; Django might query another."""

    def clean_queue(self) -> Any:
        name = self.cleaned_data["queue"]
        return _checked(lambda: conf.checked_queue_name(name)) if name else ""

    def clean_cron(self) -> Any:
        cron = self.cleaned_data["cron"]
        return _checked(lambda: checked_cron(cron, _("The value"))) if cron else ""

    def clean_timezone(self) -> Any:
        return _checked(lambda: checked_timezone(self.cleaned_data["timezone"], _("The value")))

    def clean_start(self) -> Any:
        return _checked(lambda: checked_start(self.cleaned_data["start"], _("The value")))

    def clean_end(self) -> Any:
        return _checked(lambda: checked_bound(self.cleaned_data["end"], _("The value")))

    def clean_payload_text(self) -> Any:
        """Return the payload to store, with masked values restored."""
        text = self.cleaned_data["payload_text"]

        def stored() -> str:
            typed = payloads.decode(text, lambda: _("The payload"))
            if not self.sees_secrets:
                texts, original = JobTexts(self.instance), payloads.decode(self.original)
                if texts.positions and self.cleaned_data.get("task") != self.instance.task:
                    # Another task's signature could reveal them, so they must be entered again.
                    original = None
                typed = masks.unmask(typed, original, texts.keys, texts.positions)
            elif self.instance.pk:
                edits.check_secrets(self.instance, payloads.encode(typed), self.data)
            return payloads.encode(typed)

        return _checked(stored)

    def clean(self) -> dict[str, Any]:
        """Check what depends on more than one field."""
        super().clean()
        given = self.cleaned_data
        seen = getattr(self.instance, "seen", None)
        if self.data.get(staleness.FIELD, seen) != seen and self.has_changed():
            raise forms.ValidationError(
                _(
                    "Nothing was saved because this periodic job changed in the meantime. Open it "
                    "again, and repeat your changes."
                )
            )
        self._keep_untouched_times()
        self._clean_interval(given)
        if self.errors:
            return given
        chosen = {
            name: given[name] for name in ("queue", "priority") if given[name] not in ("", None)
        }
        task = {"task": given["task"], "payload_text": given["payload_text"], **chosen}
        task["catch_up"] = given["catch_up"]
        self.inherits = inherits(task)
        if warning := step_warning(given["cron"]):
            self.warnings.append(warning)
        try:
            self.terms = terms_of(task, _("Invalid task"))
        except UnknownTask as error:
            # Workers may be able to import it: the jobs wait for one.
            if given["task"] == self.instance.task:
                stored = {name: getattr(self.instance, name) for name in DEFAULTS}
                self.terms = {**stored, **chosen}
            else:
                text = _("%(error)s Its jobs wait for a worker that can import it.")
                self.warnings.append(text % {"error": error})
        except QueueError as error:
            self.add_error("task", str(error))
        self._refuse_ignored(given)
        terms = {**DEFAULTS, **chosen, **self.terms}
        self._refuse_idle(given, terms["queue"])
        return {**given, **self._times(), "queue": terms["queue"], "priority": terms["priority"]}

    def _keep_untouched_times(self) -> None:
        """Keep the stored value of a field that is unchanged, or that a subclass has left out.

        Django refuses a time in an hour that DST repeats, even the one that it has shown.
        """
        stored = {name: getattr(self.stored_times, name) for name in BOUNDS}
        stored["unit"] = self.initial.get("unit", "")
        for name, value in stored.items():
            if not self._is_posted(name) or name not in self.changed_data:
                self.errors.pop(name, None)
                self.cleaned_data[name] = value

    def _is_posted(self, name: str) -> bool:
        if name not in self.fields:
            return False
        widget = self.fields[name].widget
        return not widget.value_omitted_from_data(self.data, self.files, self.add_prefix(name))

    def _clean_interval(self, given: dict[str, Any]) -> None:
        """Check the interval, and add its unit to it."""
        if not {"every", "unit", "cron"} <= given.keys():
            return
        if (given["every"] is None) == (not given["cron"]):
            self.add_error("every", _("Enter either an interval or a cron expression."))
        elif given["every"] and given["unit"]:
            if "start" in given and given["start"] is None:
                self.add_error("start", _("Enter the time from which the interval counts."))
            try:
                self.interval = checked_every(f"{given['every']} {given['unit']}", "every")
            except QueueError:
                self.add_error("every", _("Enter at most 999 days, weeks, months or years."))
        else:
            self.interval = given["every"]

    def _times(self) -> Columns:
        """Return the columns for the fields of the times."""
        given = self.cleaned_data
        if self.errors:
            return {}
        bounds = {name: given[name] for name in BOUNDS}
        zone = given.get("timezone", self.stored_times.timezone)
        times = Times(self.interval, given["cron"], zone, **bounds)
        overlap = {"overlap": True} if times.catch_up else {}
        return {"interval": None, **times.columns, **overlap}

    def _refuse_idle(self, given: dict[str, Any], queue: str) -> None:
        # A worker with an explicit handler may run a stored schedule, or serve a listed queue.
        is_as_stored = self.instance.pk and (self.instance.task, self.instance.queue) == ("", queue)
        is_idle = conf.current().lacks_handler(queue) and queue not in conf.current().queues
        if given.get("task") == "" and is_idle and not is_as_stored:
            text = _(
                "Enter a task, because the queue %s has no HANDLER setting to run its jobs. If "
                "your own code leases them, list the queue in QUEUES."
            )
            self.add_error("task", text % queue)

    @cached_property
    def changed_data(self) -> list[str]:
        """The changed fields. A browser changes the payload's line breaks, which don't count."""
        lines = [
            str(texts.get("payload_text", "")).strip().splitlines()
            for texts in (self.data, self.initial)
        ]
        same = "payload_text" if lines[0] == lines[1] else ""
        return [name for name in super().changed_data if name != same]

    def _refuse_ignored(self, given: dict[str, Any]) -> None:
        # A task that has an error of its own is no longer in `given`.
        if given.get("task") != "" and (warning := ignored_keys(given["payload_text"])):
            self.add_error("payload_text", warning)
        # The field is required, so accept whatever the form was filled with.
        unchanged = (settings.TIME_ZONE, self.instance.timezone)
        if isinstance(self.interval, int) and given.get("timezone", "UTC") != "UTC":
            text = _(
                "An interval is counted in UTC if it is in seconds. For a local time, choose "
                "another unit or enter a cron expression."
            )
            if given["timezone"] in unchanged:
                self.warnings.append(text)
            else:
                self.add_error("timezone", text)

    @property
    def columns(self) -> Columns:
        """The columns to store."""
        columns = {name: self.cleaned_data[name] for name in WRITTEN if name in self.cleaned_data}
        return {
            **columns,
            "max_attempts": self.terms.get("max_attempts"),
            "inherits": self.inherits,
        }


def _checked(check: Any) -> Any:
    """Return `check()`, converting its errors to ValidationError."""
    try:
        return check()
    except (QueueError, SerializationError) as error:
        raise forms.ValidationError(str(error)) from None


def seen(schedules: Iterable[Schedule]) -> str:
    """Return the text for `staleness`, which changes with each edit."""
    return " ".join(sorted(staleness.digest(schedule, WRITTEN) for schedule in schedules))
