"""The pages and forms of periodic jobs."""

from django.test import override_settings
from django.urls import reverse

from django_nobroker.models import Schedule
from django_nobroker.transitions import schedule_changes

LIST = reverse("admin:nobroker_schedule_changelist")
ADD = reverse("admin:nobroker_schedule_add")
ALIAS = "default"
# The form refuses a schedule whose jobs nothing would run.
with_handler = override_settings(NOBROKER={"QUEUES": {"sync": {"HANDLER": "builtins.id"}}})


def page(name):
    return reverse("admin:nobroker_schedule_change", args=[name])


def filled(**given):
    """Return a form as a browser sends it."""
    return {
        "name": "sync",
        "task": "",
        "queue": "sync",
        "payload_text": '{"all": true}',
        "priority": "",
        "every": "300",
        "cron": "",
        "timezone": "UTC",
        **given,
    }


def add(name="sync", *, from_settings=False, **given):
    columns = {"queue": "sync", "task": "", "payload_text": '{"token": "s3cret", "n": 1}', **given}
    columns = {"every": 300, "cron": "", "timezone": "UTC", **columns}
    schedule_changes.add_schedule(ALIAS, name, {**columns, "from_settings": from_settings})
    return Schedule.objects.get(pk=name)
