"""One-line summaries of jobs for lists: status, arguments, error message and progress.

A large payload is fetched only if it is needed to mask an error message or a progress note, and
only up to a budget for the whole list.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from django.db.models import Case, F, When
from django.db.models.functions import Substr
from django.db.models.lookups import LessThanOrEqual
from django.utils.translation import gettext as _

from .. import sql
from ..clock import Now
from ..fields import RawTextField
from ..models import Job
from ..output.texts import JobTexts
from ..values import payloads
from .states import Status, status_of
from .steps import AWAITED

# The largest payload that is always fetched, in bytes, and the most characters fetched of an error.
MAX_FETCHED = 16 * 1024
# The most bytes of larger payloads that one list fetches.
BUDGET = payloads.MAX_BYTES
MAX_LINE = 150


class Summary(NamedTuple):
    """What a list shows about a job in addition to its columns."""

    status: Status
    arguments: str
    error_message: str = ""
    progress_note: str = ""
    # The name of the message that it waits for.
    awaits: str = ""


def summarized(jobs: Any, *, with_secrets: bool = False) -> Iterator[Any]:
    """Yield the jobs of a queryset with the attributes `summary` and `now`."""
    is_small = LessThanOrEqual(sql.Bytes("payload_text"), MAX_FETCHED)
    rows = jobs.defer("payload_text", "last_error", "result").annotate(
        now=Now(),
        payload_bytes=sql.Bytes("payload_text"),
        awaited=AWAITED,
        small_payload=Case(When(is_small, then=F("payload_text")), output_field=RawTextField()),
        error_start=Substr("last_error", 1, MAX_FETCHED, output_field=RawTextField()),
    )
    budget = BUDGET
    for job in rows.iterator():
        if job.small_payload is not None:
            job.payload_text = job.small_payload
        elif not with_secrets and _has_text(job) and job.payload_bytes <= budget:
            budget -= job.payload_bytes
            row = Job.objects.using(job._state.db).filter(pk=job.pk)
            for text in row.values_list("payload_text", flat=True):
                job.payload_text = text
        job.summary = _summary(job, with_secrets=with_secrets)
        yield job


def crash_note(job: Job) -> str:
    """Return what to show beside a job's last error if an earlier attempt lost its lease.

    The error may only be an effect of that, such as "the previous sync is still running".
    """
    if job.lease_losses and job.error_class and not job.error_class.endswith(".LeaseLost"):
        return _("An earlier attempt lost its lease, so its worker may have crashed.")
    return ""


def _has_text(job: Any) -> bool:
    return bool(job.error_start or (job.progress_note and job.finished_at is None))


def _summary(job: Any, *, with_secrets: bool) -> Summary:
    texts = JobTexts(job, with_secrets=with_secrets)
    # Masked for everyone, because lists are often left open on shared screens.
    is_large = job.small_payload is None
    arguments = _("(large payload)") if is_large else _first_line(JobTexts(job).arguments)
    status = status_of(job, job.now)
    if not with_secrets and not job.holds("payload_text"):
        hint = _("(see the job's details)") if job.error_start else ""
        return Summary(status, arguments, hint, awaits="…" if job.awaited else "")
    error = job.error_start or ""
    error = texts.text(error, is_cut=len(error) >= MAX_FETCHED)
    # Lists show the class separately.
    name = job.error_class.rpartition(".")[2]
    message = "" if error == name else _first_line(error.removeprefix(f"{name}: "))
    note, awaits = texts.text(job.progress_note), texts.text(job.awaited or "")
    return Summary(status, arguments, message, note, awaits)


def _first_line(text: str) -> str:
    line = text.strip().partition("\n")[0]
    return line if len(line) <= MAX_LINE else f"{line[:MAX_LINE]}…"
