"""What PERIODIC asks for, as the columns of schedules.

One bad entry never keeps the others from running: the checks report it, and workers log it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning

from .. import conf, payloads
from ..arguments import whole_number
from ..exceptions import NotATask, QueueError, SerializationError, UnknownTask
from ..periodic import checked_cron, checked_every, checked_name, checked_timezone
from . import INSTALL_BACKPORT, SUPPORTED, calls, find, forwarding
from .signatures import check_arguments

KEYS = (
    "task",
    "args",
    "kwargs",
    "queue",
    "payload",
    "priority",
    "every",
    "cron",
    "timezone",
    "overlap",
)
# The columns of a schedule.
Columns = dict[str, Any]
EXAMPLE = "{'task': 'shop.tasks.report', 'every': 3600}"


@dataclass(frozen=True)
class Wanted:
    """The schedules of the settings; None for one that cannot be used. `problems` has the texts."""

    schedules: Mapping[str, Columns | None]
    problems: tuple[str, ...] = ()

    @cached_property
    def fingerprint(self) -> str:
        """A text that differs between two settings that ask for different things."""
        text = json.dumps(self.schedules, sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()


def wanted() -> Wanted:
    """Return what the settings ask for. This imports the tasks that they name."""
    schedules: dict[str, Columns | None] = {}
    problems = []
    for name, raw in conf.current().periodic.items():
        try:
            schedules[checked_name(name)] = None
            columns = columns_of(raw, place(name))
            try:
                columns |= terms_of(columns, place(name))
            except UnknownTask as error:
                # Another worker may be able to import it: the jobs wait for one.
                problems.append(f"{place(name)}: {error}")
            schedules[name] = columns
        except QueueError as error:
            problems.append(str(error))
    return Wanted(schedules, tuple(problems))


def check_periodic(**kwargs: Any) -> list[CheckMessage]:
    """Return an error for each entry of PERIODIC that cannot be used."""
    if conf.problems():
        return []
    found: list[CheckMessage] = []
    for name, raw in conf.current().periodic.items():
        try:
            checked_name(name)
            terms_of(columns_of(raw, place(name)), place(name))
        except QueueError as error:
            found.append(Error(str(error), hint=f"An example: {EXAMPLE}", id="nobroker.E031"))
        except UnknownTask as error:
            hint = "Correct the path or write the task. If only workers have it, silence this."
            found.append(Warning(f"{place(name)}: {error}", hint=hint, id="nobroker.W030"))
    return found


def place(name: object) -> str:
    """Return where the settings have a schedule, for messages."""
    return f"NOBROKER['PERIODIC'][{name!r:.150}]"


def columns_of(raw: Any, where: str) -> Columns:
    """Return the columns for an entry of the settings; raise QueueError for one that is wrong."""
    if not isinstance(raw, Mapping):
        raise QueueError(f"{where} must be a dictionary.")
    for key in raw:
        if key not in KEYS:
            raise QueueError(f"{where} has no key {key!r:.80}; it takes {', '.join(KEYS)}.")
    overlap = raw.get("overlap", False)
    if not isinstance(overlap, bool):
        raise QueueError(f"{where}['overlap'] must be True or False, not {overlap!r:.80}.")
    columns = {**_times(raw, where), **_work(raw, where), "overlap": overlap}
    if "queue" in raw:
        try:
            columns["queue"] = conf.checked_queue_name(raw["queue"])
        except QueueError as error:
            raise QueueError(f"{where}['queue']: {error}") from None
    if "priority" in raw:
        priority = whole_number(raw["priority"], f"{where}['priority']", least=-100, most=100)
        columns["priority"] = priority
    return columns


def terms_of(columns: Columns, where: str) -> Columns:
    """Return the columns that the schedule's task decides, if it has one.

    Raises QueueError for one that is none or does not take these arguments, and UnknownTask for one
    that cannot be imported here.
    """
    path = columns["task"]
    if not path:
        return {}
    if not SUPPORTED:
        raise QueueError(f"{where}: {INSTALL_BACKPORT}")
    try:
        task = find(path)
        call = calls.read(columns["payload_text"], lambda: "The payload")
        check_arguments(task, call.args, call.kwargs)
    except (NotATask, SerializationError, TypeError) as error:
        raise QueueError(f"{where}: {error}") from None
    return {
        "queue": columns.get("queue", task.queue_name),
        "priority": columns.get("priority", task.priority),
        "max_attempts": forwarding.attempts(task, forwarding.targets(task).get("")),
    }


def _times(raw: Mapping[str, Any], where: str) -> Columns:
    if ("every" in raw) == ("cron" in raw):
        raise QueueError(f"{where} needs 'every' or 'cron', one of the two.")
    if "every" in raw:
        if "timezone" in raw:
            raise QueueError(f"{where}['timezone'] is for 'cron': 'every' counts seconds.")
        every = checked_every(raw["every"], f"{where}['every']")
        return {"every": every, "cron": "", "timezone": "UTC"}
    zone = raw.get("timezone", settings.TIME_ZONE)
    return {
        "every": None,
        "cron": checked_cron(raw["cron"], f"{where}['cron']"),
        "timezone": checked_timezone(zone, f"{where}['timezone']"),
    }


def _work(raw: Mapping[str, Any], where: str) -> Columns:
    """Return the columns for what is enqueued: a task and its arguments, or a payload."""
    if ("task" in raw) == ("payload" in raw):
        raise QueueError(f"{where} needs 'task', or 'payload' and its 'queue', one of the two.")
    path = raw.get("task", "")
    args, kwargs = raw.get("args", ()), raw.get("kwargs", {})
    if not isinstance(path, str) or len(path) > 255:
        raise QueueError(f"{where}['task'] must be the dotted path of a task, not {path!r:.80}.")
    if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):
        raise QueueError(f"{where}: 'args' must be a list, and 'kwargs' a dictionary.")
    try:
        if "payload" in raw:
            if args or kwargs:
                raise QueueError(f"{where}: 'args' and 'kwargs' are for a 'task'.")
            return {"task": "", "payload_text": payloads.encode(raw["payload"])}
        return {"task": path, "payload_text": calls.encoded(args, kwargs, None).text}
    except (SerializationError, TypeError, ValueError) as error:
        raise QueueError(f"{where}: {error}") from None
