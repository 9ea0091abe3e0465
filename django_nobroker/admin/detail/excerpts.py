"""Long texts of jobs, as a first line, an excerpt or a full download."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from django.db.models import Case, F, Value, When
from django.db.models.functions import Substr
from django.http import HttpRequest

from ... import sql
from ...fields import RawTextField
from ...models import Attempt, Job
from ...reports.texts import JobTexts
from ..changelist.searching import whole_number_in
from ..pages import sees_secrets

# Maximum excerpt length. Tracebacks saved by workers are shorter, so they are shown in full.
SHOWN = 40_000
# Characters of an error fetched to find its first line, and characters of that line shown.
READ = 1000
LINE = 150
# Maximum bytes of payload plus error that a list fetches in order to mask the error.
SMALL = 16 * 1024


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A text for display; if it is truncated, `url` links to the full text."""

    text: str
    left_out: int = 0
    url: str = ""

    def __bool__(self) -> bool:
        return bool(self.text)


def excerpt(text: str | None, url: str, *, size: int | None = None) -> Excerpt:
    """Return an excerpt; `size` is the full length if `text` is already truncated."""
    text = text or ""
    size = len(text) if size is None else size
    shown = text[:SHOWN]
    return Excerpt(shown, size - len(shown), url) if size > SHOWN else Excerpt(text)


def whole_text(job: Job, texts: JobTexts, which: str) -> str | None:
    """Return a text by its name, such as `payload` or `traceback-17`; None if there is none."""
    if which == "payload":
        return texts.payload
    if which == "error":
        return texts.text(job.last_error or "")
    if which == "result":
        return texts.json(job.result or "")
    name, _, number = which.partition("-")
    pk = whole_number_in(number)
    if name not in {"message", "traceback"} or pk is None:
        return None
    attempts = Attempt.objects.using(job._state.db).filter(job=job.pk, pk=pk)
    found = attempts.values_list(name, flat=True).first()
    return None if found is None else texts.text(found)


def with_error_lines(request: HttpRequest, jobs: Any) -> list[Any]:
    """Return the jobs, each with the first line of its error as `error_line`.

    Masking an error requires the payload. If the two are too large to fetch, users who may not see
    secrets get no error message.
    """
    if sees_secrets(request):
        start = Substr("last_error", 1, READ, output_field=RawTextField())
        found = list(jobs.annotate(error_start=start))
    else:
        size = sql.Bytes("payload_text") + sql.Bytes("last_error")
        starts = {"error_start": _if_small("last_error"), "payload_seen": _if_small("payload_text")}
        found = list(jobs.annotate(bytes=size).annotate(**starts))
        for job in found:
            seen = Job(payload_text=job.payload_seen or "")
            job.error_start = JobTexts(seen, with_secrets=False).text(job.error_start or "")
    for job in found:
        line = (job.error_start or "").strip().partition("\n")[0]
        # Strip the class name, which the cell already shows.
        line = line.removeprefix(f"{job.error_class.rpartition('.')[2]}: ")
        job.error_line = line if len(line) <= LINE else f"{line[:LINE]}…"
    return found


def _if_small(name: str) -> Case:
    small = When(bytes__lte=SMALL, then=F(name))
    return Case(small, default=Value(None), output_field=RawTextField())
