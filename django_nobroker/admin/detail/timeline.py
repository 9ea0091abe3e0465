"""A job's timeline, newest first: its start, its end, and a page of failed attempts and logs.

Only the beginning of long texts is read: a job may have a thousand attempts, and another program
may have written megabytes into each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from itertools import groupby
from typing import Any

from django.db.models.functions import Left, Length
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...db.fields import RawTextField
from ...models import Attempt, Job, State
from ...output.texts import JobTexts, printable
from ...reports.formatting import Moment, duration, moment
from ...reports.jobs.logs import Log
from ...reports.jobs.states import Status, status_of
from ...transitions import termination
from ..activity import journal
from .excerpts import SHOWN, Excerpt, excerpt

# A page has up to N attempts, and fewer if their texts are longer than MOST_CHARACTERS in all.
ATTEMPTS = 25
MOST_CHARACTERS = 10 * SHOWN
# Maps the name of a text to its download URL.
Address = Callable[[str], str]


@dataclass(frozen=True, slots=True)
class ShownLog:
    """A log for `job_log.html`. The newest has its own section, to which the timeline links."""

    attempt: int
    note: str
    lines: list[tuple[str, str, str, str, int]]
    is_newest: bool
    # The name of the lines' time zone.
    zone: str


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineEntry:
    """A timeline entry; failures have a message and a traceback."""

    when: Moment | None
    what: str
    kind: str = ""
    worker: str = ""
    # The attempt's duration.
    took: str = ""
    error_class: str = ""
    message: Excerpt | None = None
    traceback: Excerpt | None = None
    log: ShownLog | None = None
    # The consecutive attempts with one error that this entry stands for, newest first.
    attempts: Sequence[TimelineEntry] = ()


@dataclass(frozen=True, slots=True)
class Timeline:
    """One page of a timeline. `before` is the cursor for older attempts, or None."""

    recent: list[TimelineEntry]
    first: list[TimelineEntry]
    before: int | None
    newest_log: ShownLog | None


def timeline(
    job: Job, now: datetime, texts: JobTexts, url: Address, before: int | None, logs: list[Log]
) -> Timeline:
    """Return the newest page of a job's timeline, or the page before the fence `before`."""
    found = _attempts(job, before)
    on_page = list(_fitting(found))
    more = on_page[-1].fence if len(found) > len(on_page) else None
    # Most attempts of a job have the same traceback.
    mask = cache(texts.text)
    shown = {log.fence: _shown(log, is_newest=log is logs[-1]) for log in logs}
    runs = [
        (one.fence, replace(_failure(one, now, mask, url), log=shown.get(one.fence)))
        for one in on_page
    ]
    # Runs that didn't fail have no entry yet, except for the job's last lease.
    for log in logs:
        is_on_page = (more or 0) <= log.fence and (before is None or log.fence < before)
        is_last_lease = log is logs[-1] and log.started_at == job.leased_at
        if is_on_page and not is_last_lease and log.fence not in dict(runs):
            what = _("Attempt %(number)s ran") % {"number": log.attempt}
            entry = TimelineEntry(when=moment(log.started_at, now), what=what, log=shown[log.fence])
            runs.append((log.fence, entry))
    entries = [entry for _fence, entry in sorted(runs, key=lambda run: -run[0])]
    if before is None:
        entries = _with_last(job, now, entries)
    entries = _with_changes(job, now, entries, is_first=before is None, is_last=more is None)
    events = list(_folded(entries))
    return Timeline(events, list(_first(job, now)), more, shown[logs[-1].fence] if logs else None)


def _with_changes(
    job: Job, now: datetime, runs: list[TimelineEntry], *, is_first: bool, is_last: bool
) -> list[TimelineEntry]:
    """Put what people did to a job in the admin, such as a retry, between the runs of a page."""
    entries = list(runs)
    for change in journal.changes_of(job, ATTEMPTS):
        # Without USE_TZ, it is naive, and in the time zone of the process.
        at = change.action_time.astimezone(UTC)
        newer = _count_newer(entries, at)
        if (is_first or newer) and (is_last or newer < len(entries)):
            what = journal.as_shown(change.change_message)
            when = moment(at, now)
            entries.insert(newer, TimelineEntry(when=when, what=what, worker=str(change.user)))
    return entries


def _fitting(attempts: list[Any]) -> Iterator[Attempt]:
    """Yield the first attempts, as many as fit on a page."""
    characters = 0
    for attempt in attempts[:ATTEMPTS]:
        characters += len(attempt.message_start or "") + len(attempt.traceback_start or "")
        if characters > MOST_CHARACTERS:
            return
        yield attempt


def _folded(entries: list[TimelineEntry]) -> Iterator[TimelineEntry]:
    """Replace consecutive attempts with the same error by one entry.

    The messages are already masked, so the entries don't reveal whether two secrets differ.
    """
    for _error, group in groupby(entries, lambda entry: (entry.error_class, entry.message)):
        alike = list(group)
        newest = alike[0]
        if len(alike) == 1 or newest.message is None:
            yield from alike
            continue
        what = ngettext("%(count)s attempt failed", "%(count)s attempts failed", len(alike))
        yield TimelineEntry(
            when=newest.when,
            what=what % {"count": len(alike)},
            kind=newest.kind,
            message=newest.message,
            attempts=[replace(entry, message=None) for entry in alike],
        )


def _shown(log: Log, *, is_newest: bool) -> ShownLog:
    zone, lines = timezone.get_current_timezone(), []
    for at, level, message, dropped in log.lines:
        iso = at.astimezone(zone).isoformat(timespec="milliseconds")
        lines.append((iso, iso[11:19], printable(level), printable(message), dropped))
    name = log.started_at.astimezone(zone).tzname() or ""
    return ShownLog(log.attempt, log.note, lines, is_newest, name)


def _attempts(job: Job, before: int | None) -> list[Attempt]:
    """Return the newest failed attempts, one more than is shown.

    Order by fence: ordered by id, the planner might scan the attempts of all jobs backwards.
    """
    attempts = Attempt.objects.using(job._state.db).filter(job=job.pk)
    if before is not None:
        attempts = attempts.filter(fence__lt=before)
    newest = attempts.order_by("-fence", "-pk").values_list("pk", flat=True)[: ATTEMPTS + 1]
    text = RawTextField()
    read = (
        Attempt.objects.using(job._state.db)
        .filter(pk__in=list(newest))
        .defer("message", "traceback")
        .annotate(
            message_start=Left("message", SHOWN, output_field=text),
            message_size=Length("message"),
            traceback_start=Left("traceback", SHOWN, output_field=text),
            traceback_size=Length("traceback"),
        )
    )
    return sorted(read, key=lambda attempt: (attempt.fence, attempt.pk), reverse=True)


def _failure(
    attempt: Attempt, now: datetime, mask: Callable[..., str], url: Address
) -> TimelineEntry:
    def part(name: str) -> Excerpt:
        start, size = getattr(attempt, f"{name}_start"), getattr(attempt, f"{name}_size") or 0
        seen = mask(start or "", is_cut=size > SHOWN)
        size = max(size, len(seen))
        return excerpt(seen, url(f"{name}-{attempt.pk}") if size > SHOWN else "", size=size)

    took = ""
    if attempt.started_at is not None:
        took = duration(max(0.0, (attempt.ended_at - attempt.started_at).total_seconds()))
    if attempt.error_class == termination.ERROR_CLASS and not part("traceback"):
        # Only the worker adds a traceback, once it has stopped the job. A dead one never does.
        what = _("Stop requested for attempt %(number)s") % {"number": attempt.number}
        return TimelineEntry(when=moment(attempt.ended_at, now), what=what, took=took)
    return TimelineEntry(
        when=moment(attempt.ended_at, now),
        what=_("Attempt %(number)s failed") % {"number": attempt.number},
        kind="failed",
        worker=attempt.worker,
        took=took,
        error_class=attempt.error_class,
        message=part("message") or Excerpt(attempt.error_class),
        traceback=part("traceback"),
    )


def _with_last(job: Job, now: datetime, runs: list[TimelineEntry]) -> list[TimelineEntry]:
    """Add the events that the job's row has: its last lease, and its end or due time."""
    entries = list(runs)
    if job.leased_at is not None or job.leased_by:
        when = moment(job.leased_at, now)
        started = TimelineEntry(when=when, what=_("Started"), worker=job.leased_by)
        entries.insert(_count_newer(entries, job.leased_at), started)
    ends: dict[str, str] = {
        State.DONE: _("Done"),
        State.DEAD: _("Dead"),
        State.CANCELLED: _("Cancelled"),
    }
    if job.state in ends:
        end = TimelineEntry(when=moment(job.finished_at, now), what=ends[job.state], kind=job.state)
        # A cancelled job is stopped afterwards. Any other attempt is only saved after the end.
        is_cancelled = job.state == State.CANCELLED
        entries.insert(_count_newer(entries, job.finished_at) if is_cancelled else 0, end)
    if status_of(job, now) in {Status.SCHEDULED, Status.RETRYING}:
        entries.insert(0, TimelineEntry(when=moment(job.due_at, now), what=_("Due"), kind="coming"))
    return entries


def _count_newer(entries: list[TimelineEntry], time: datetime | None) -> int:
    if time is None:
        return 0
    return sum(entry.when.instant > time for entry in entries if entry.when)


def _first(job: Job, now: datetime) -> Iterator[TimelineEntry]:
    if job.started_at is not None and job.started_at != job.leased_at:
        yield TimelineEntry(when=moment(job.started_at, now), what=_("First started"))
    yield TimelineEntry(when=moment(job.created_at, now), what=_("Enqueued"))
