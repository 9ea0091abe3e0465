"""Records admin actions as Django LogEntry rows, which each job's history shows."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any, cast

from django.conf import settings
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import DatabaseError, router, transaction
from django.db.models import Model, QuerySet, Subquery
from django.http import HttpRequest
from django.utils import timezone

from ... import conf
from ...masking.redaction import Redactor
from ...models import Job
from ...reports.formatting import instant
from .. import databases

CHUNK = 500
# A page reads up to this many of the newest entries.
MOST_READ = 10_000
# MySQL/MariaDB error code for a character outside the column's character set. Unlike ours, Django's
# tables may use utf8mb3 (no emoji) or an older set.
CANNOT_STORE = 1366
# The same for a character in a parameter that is compared with such a column.
CANNOT_COMPARE = 1267
UNSTORABLE = (re.compile("[\U00010000-\U0010ffff]"), re.compile("[^\0-\x7f]"))
# Up to 0.18, the entry for an edit ended with the changed lines of the payload.
_DIFF = re.compile(r"(?<=\.) [-+] .*", re.DOTALL)
# How a message stores a time; see `stored_time`.
_TIME = re.compile(r"(?<= )\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC")
# Up to 0.19, the name of a job had its `job_id` in brackets.
_JOB_KEY = re.compile(r"^((?:\[.*?\] )?job \d+) \(.*?(?:\)(?= in queue )|\Z)")


def record(request: HttpRequest, done: Iterable[tuple[Model, str]], *, flag: int = CHANGE) -> None:
    """Log one entry per object for this user.

    Anyone who may view the history sees the message, so it must contain no masked values. Dead
    letters are logged as Job, whichever page they were changed on.
    """
    prefix = databases.prefix()
    _write(
        LogEntry(
            action_time=time_of(request),
            user_id=cast(Any, request.user.pk),
            content_type=ContentType.objects.get_for_model(one),
            object_id=f"{prefix}{one.pk}",
            object_repr=f"[{databases.current()}] {_name(one)}" if prefix else _name(one),
            action_flag=flag,
            change_message=message,
        )
        for one, message in done
    )


def _name(row: Model) -> str:
    """Name a job without its `job_id`, which may be personal data: the log outlives the job."""
    if isinstance(row, Job) and row.task:
        return f"job {row.pk} of {row.task}"
    return f"job {row.pk} in queue {row.queue}" if isinstance(row, Job) else str(row)


def time_of(request: HttpRequest, begun: datetime | None = None) -> datetime:
    """Return the time that all entries of an action share. A later step passes the first one's."""
    return cast(datetime, request.__dict__.setdefault("_nobroker_time", begun or timezone.now()))


def changes_of(job: Job, most: int) -> list[LogEntry]:
    """Return the newest entries about a job, with their users."""
    entries = _recent(Job).filter(object_id=f"{databases.prefix()}{job.pk}")
    return list(entries.select_related("user").order_by("-pk")[:most])


def changed_since(request: HttpRequest, model: type[Model], timestamp: str) -> set[str]:
    """Return the IDs of the objects that other actions have changed since a Unix time, if valid."""
    try:
        since = datetime.fromtimestamp(float(timestamp), UTC if settings.USE_TZ else None)
    except (ValueError, OverflowError, OSError):
        return set()
    prefix = databases.prefix()
    entries = _recent(model).filter(action_time__gt=since, object_id__startswith=prefix)
    ids = entries.exclude(action_time=time_of(request)).values_list("object_id", flat=True)
    return {str(pk).removeprefix(prefix) for pk in ids}


def stored_entries() -> QuerySet[LogEntry]:
    """Return the whole log. A replica may lack the change that a colleague has just made."""
    return LogEntry.objects.using(router.db_for_write(LogEntry))


def _recent(model: type[Model]) -> QuerySet[LogEntry]:
    # No index finds entries by their object or their time.
    newest = stored_entries().order_by("-pk").values("pk")[:1]
    content_type = ContentType.objects.get_for_model(model)
    return stored_entries().filter(pk__gt=Subquery(newest) - MOST_READ, content_type=content_type)


def stored_time(time: datetime) -> str:
    """Return a time for a message. Each reader sees it in their own time zone."""
    return f"{time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"


def as_shown(message: str) -> str:
    """Return a message to show: with local times, and without an earlier release's values."""
    return _TIME.sub(_local_time, _DIFF.sub("", message))


def _local_time(found: re.Match[str]) -> str:
    try:
        return instant(datetime.fromisoformat(found[0].replace(" UTC", "Z")))
    except (ValueError, OverflowError):
        return found[0]


def masked_name(entry: LogEntry) -> str:
    """Return the name of an entry's object, without the key that an earlier release has logged."""
    return Redactor(conf.current().secret_keys).hide(_JOB_KEY.sub(r"\1", entry.object_repr))


def _write(given: Iterable[LogEntry]) -> None:
    """Save the entries; retry with escapes if the table's character set rejects them."""
    entries = list(given)
    longest = LogEntry._meta.get_field("object_repr").max_length
    for characters in (None, *UNSTORABLE):
        for entry in entries:
            if characters is not None:
                # The name of a periodic job is its id.
                for field in ("object_id", "object_repr", "change_message"):
                    setattr(entry, field, characters.sub(_escaped, getattr(entry, field)))
            entry.object_repr = entry.object_repr[:longest]
        try:
            # Use a savepoint, so that a failure does not roll back the changes to the jobs.
            with transaction.atomic(using=router.db_for_write(LogEntry)):
                LogEntry.objects.bulk_create(entries, batch_size=CHUNK)
            return
        except DatabaseError as error:
            if error.args[:1] != (CANNOT_STORE,) or characters is UNSTORABLE[-1]:
                raise


def as_logged(name: str) -> Iterator[str]:
    """Yield each form in which a name may be logged; the last one is pure ASCII."""
    yield name
    for characters in UNSTORABLE:
        yield characters.sub(_escaped, name)


def as_written(name: str) -> str:
    """Undo the escaping of `as_logged`."""
    return re.sub(r"\\U[0-9a-f]{8}|\\[ux][0-9a-f]{2,4}", _character, name)


def _character(found: re.Match[str]) -> str:
    return found[0].encode("ascii").decode("unicode_escape")


def _escaped(found: re.Match[str]) -> str:
    return found[0].encode("ascii", "backslashreplace").decode()
