"""The audit log of jobs, queues and periodic jobs, read from Django's LogEntry.

A bulk action has one entry per job. They are collapsed into one line, which can be expanded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from django.contrib.admin.models import DELETION, LogEntry
from django.contrib.admin.utils import quote
from django.contrib.auth import get_user_model
from django.contrib.contenttypes.models import ContentType
from django.core.exceptions import ValidationError
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from ...models import BatchRecord, Job, KeyControl, QueueControl, Schedule
from ...reports.formatting import number
from ...reports.gates import Gate
from ...tasks.databases import job_databases
from ...values.keys import whole_number_in
from .. import databases
from ..base import sees_secrets
from .journal import MOST_READ, as_shown, as_written, masked_name, stored_entries

if TYPE_CHECKING:
    from ..detail.job_page import JobPage

LOGGED = (Job, BatchRecord, QueueControl, Schedule)
# Maximum lines shown per page.
LINES = 100
# A bulk action's line names up to N jobs.
NAMED = 3
# The entries of one action have the same time. Up to 0.18, they were microseconds apart.
MAX_GAP = timedelta(milliseconds=1)
COLUMNS = (
    "pk",
    "action_time",
    "user_id",
    "content_type_id",
    "object_id",
    "object_repr",
    "action_flag",
    "change_message",
)


@dataclass(slots=True)
class Line:
    """One action by one user. `oldest` is a LogEntry id."""

    entry: LogEntry
    oldest: int
    since: datetime
    objects: list[LogEntry]
    count: int = 1
    # Whether MOST_READ may have cut off some of its entries.
    has_more: bool = False

    @property
    def what(self) -> str:
        """The change message; only its first sentence for a bulk action."""
        # Django's delete view logs no message.
        message = as_shown(self.entry.get_change_message()) or _("Deleted.")
        return message if self.count == 1 else message.partition(". ")[0]

    @property
    def others(self) -> str:
        """The number of jobs not named, or "" if there are none."""
        left = self.count - len(self.objects)
        return number(left, or_more=self.has_more) if left else ""

    @property
    def query(self) -> str:
        """The query string that lists the entries of `others` individually."""
        oldest = {} if self.has_more else {"oldest": self.oldest}
        user = {"user": self.entry.user_id}
        return urlencode({"each": "yes", "before": self.objects[-1].pk, **oldest, **user})

    def merge(self, entry: LogEntry) -> bool:
        """Return whether an older entry belongs to the same action, and count it if it does."""
        if _kind(entry) != _kind(self.entry) or abs(self.since - entry.action_time) > MAX_GAP:
            return False
        self.count += 1
        self.oldest, self.since = entry.pk, entry.action_time
        if len(self.objects) < NAMED:
            self.objects.append(entry)
        return True


def log_view(pages: JobPage, request: HttpRequest) -> HttpResponse:
    """Show who did what, the latest first."""
    pages.check_access(request)
    # A custom AdminSite may not have all of them registered.
    models: list[Any] = [one for one in LOGGED if pages.admin_site.is_registered(one)]
    models.append(KeyControl)
    types = ContentType.objects.get_for_models(*models)
    entries = stored_entries().filter(content_type__in=types.values()).order_by("-pk")
    if prefix := databases.prefix():
        entries = entries.filter(object_id__startswith=prefix)
    else:
        for alias in job_databases()[1:]:
            entries = entries.exclude(object_id__startswith=databases.prefix(alias))
    before = whole_number_in(request.GET.get("before", ""))
    oldest = whole_number_in(request.GET.get("oldest", ""))
    user = _user_id(request.GET.get("user", ""))
    if before is not None:
        entries = entries.filter(pk__lt=before)
    if oldest is not None:
        entries = entries.filter(pk__gte=oldest)
    if user is not None:
        entries = entries.filter(user=user)
    read = list(entries.only(*COLUMNS)[:MOST_READ])
    is_each = "each" in request.GET
    lines = list(_lines(read, is_each=is_each))
    shown = lines[:LINES]
    if len(read) == MOST_READ and shown == lines:
        shown[-1].has_more = True
    has_older = len(lines) > len(shown) or len(read) == MOST_READ
    kept = {"each": "yes" if is_each else None, "oldest": oldest, "user": user}
    older = {**kept, "before": shown[-1].oldest} if has_older else {}
    context = {
        "title": _("Activity log"),
        "rows": _named(pages, request, shown, {one.pk: one.model for one in types.values()}),
        "older": urlencode({name: value for name, value in older.items() if value is not None}),
        "is_part": before is not None or user is not None,
    }
    return pages.render(request, "action_log", context)


def _user_id(text: str) -> Any:
    """Parse a user's primary key, which may be a UUID or a string; None if it is invalid."""
    if not text or "\0" in text:
        return None
    try:
        pk = get_user_model()._meta.pk.to_python(text)
    except ValidationError:
        return None
    return whole_number_in(text) if isinstance(pk, int) else pk


def _lines(entries: Iterable[LogEntry], *, is_each: bool) -> Iterator[Line]:
    line: Line | None = None
    for entry in entries:
        if line is not None and not is_each and line.merge(entry):
            continue
        if line is not None:
            yield line
        line = Line(entry, entry.pk, entry.action_time, [entry])
    if line is not None:
        yield line


def _kind(entry: LogEntry) -> tuple[Any, ...]:
    """Return what the entries of one action have in common."""
    what = entry.change_message.partition(". ")[0]
    return entry.user_id, entry.content_type_id, entry.action_flag, what


def _named(
    pages: JobPage, request: HttpRequest, lines: list[Line], models: dict[Any, str]
) -> list[dict[str, Any]]:
    """Return the lines with their users and the URLs of their objects."""
    people = get_user_model()._default_manager.in_bulk({line.entry.user_id for line in lines})

    def name(entry: LogEntry) -> str:
        return entry.object_repr if sees_secrets(request) else masked_name(entry)

    def address(entry: LogEntry) -> str:
        if entry.action_flag == DELETION:
            return ""
        model = models[entry.content_type_id]
        object_id = (entry.object_id or "").removeprefix(databases.prefix())
        if model == KeyControl._meta.model_name:
            return pages.address("gate", Gate(as_written(object_id)).slug, model="job")
        return pages.address("change", quote(object_id), model=model)

    return [
        {
            "line": line,
            "user": people.get(line.entry.user_id),
            "objects": [(address(entry), name(entry)) for entry in line.objects],
        }
        for line in lines
    ]
