"""One-line summaries of jobs for lists: status, arguments, error message and progress.

A large payload is fetched only if it is needed to mask an error message, a progress note, a key or
a subject, and only up to a budget for the whole list.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from django.db.models import Case, F, When
from django.db.models.functions import Substr
from django.db.models.lookups import LessThanOrEqual
from django.utils.translation import gettext as _

from ... import sql
from ...db.clock import Now, monotonic
from ...db.fields import RawTextField
from ...masking.credentials import MASK
from ...models import Job
from ...models.membership import Among
from ...output.texts import JobTexts, shown_name
from ...values import payloads
from ..errors.last_error import LastError, attempt_failures, last_tracebacks
from .states import Status, status_of
from .steps import awaited_name

# The largest payload that is always fetched, in bytes, and the most characters fetched of an error.
MAX_FETCHED = 16 * 1024
# The most bytes of larger payloads that one list fetches.
BUDGET = payloads.MAX_BYTES
MAX_LINE = 150
# Jobs per query. Each may have a traceback of 32,000 characters.
CHUNK = 200
# A subject such as "shop.order:12", which is too short to repeat a secret.
_OBJECT = re.compile(r"\w+\.\w+:\d{1,7}")

T = TypeVar("T")


class Summary(NamedTuple):
    """What a list shows about a job in addition to its columns."""

    status: Status
    arguments: str
    error_message: str = ""
    progress_note: str = ""
    # The name of the message that it waits for.
    awaits: str = ""
    # The error behind the error, in a few lines.
    error_details: tuple[str, ...] = ()


def summarized(jobs: Any, *, with_secrets: bool = False, all_names: bool = False) -> Iterator[Any]:
    """Yield the jobs of a queryset with the attributes `summary`, `masked_names` and `now`.

    Beyond the budget, keys and subjects are masked as a whole, unless `all_names` is true.
    """
    rows = jobs.defer("payload_text", "last_error", "result").annotate(
        now=Now(), awaited=awaited_name()
    )
    budget = BUDGET
    left = _with_small_texts(rows)
    while chunk := list(islice(left, CHUNK)):
        large = {}
        for job in chunk:
            is_needed = (not with_secrets and _has_text(job)) or _may_name_secret(job)
            if job.small_payload is None and is_needed and job.payload_bytes <= budget:
                budget -= job.payload_bytes
                large[job.pk] = job
        fetched = Job.objects.using(rows.db).filter(pk__in=list(large))
        for pk, text in fetched.values_list("pk", "payload_text"):
            large[pk].payload_text = text
        for job in chunk:
            if all_names and _may_name_secret(job) and not job.holds("payload_text"):
                # A copy, so that the chunk doesn't keep all these payloads in memory.
                job = copy(job)
                _fetch_payload(job)
            job.summary = _summary(job, with_secrets=with_secrets)
            # Afterwards: until the summary has imported the task, each argument may be a secret.
            job.masked_names = _masked_names(job)
            yield job


def read_masked(
    alias: str,
    ids: Iterable[int],
    read: Callable[[Job, LastError], T],
    most: int | None,
    *,
    with_secrets: bool = False,
    with_tracebacks: bool = True,
    with_attempts: bool = False,
    until: float = math.inf,
) -> dict[int, T | None]:
    """Return `read(job, masked last error)` by id, in the order given; None for a deleted job.

    With `most`, it stops after that many jobs, or once large payloads have used up BUDGET. It also
    stops after the first chunk that ends later than the monotonic time `until`.
    `with_attempts` lets `read` call `attempt_errors`. Jobs that have recovered get a second BUDGET,
    after which the attempts of the large ones are left out.
    """
    found: dict[int, T | None] = {}
    large_payloads = _LargePayloads(math.inf if most is None else BUDGET)
    ids = islice(ids, most)
    jobs = Job.objects.using(alias).only("task", "backend", "metadata_text", "error_class")
    # The attempts include the last traceback.
    with_last = with_tracebacks and not with_attempts
    while chunk := list(islice(ids, CHUNK)):
        rows = {job.pk: job for job in _with_small_texts(jobs.filter(Among(chunk)), with_last)}
        searched = chunk if with_attempts else []
        failures = attempt_failures(alias, searched, MAX_FETCHED, with_tracebacks=with_tracebacks)
        for pk in chunk:
            job = rows.pop(pk, None)
            if job and job.small_payload is None and not with_secrets:
                job = large_payloads.fetch_if_needed(job, has_failures=pk in failures)
            if job:
                # Without its payload, a job's errors can't be masked.
                is_readable = with_secrets or job.holds("payload_text")
                job.attempt_failures = failures.get(pk, ()) if is_readable else ()
            found[pk] = job and read(
                job, _masked_error(job, JobTexts(job, with_secrets=with_secrets))
            )
            if large_payloads.budget <= 0:
                return found
        if monotonic() > until:
            break
    return found


def attempt_errors(job: Any, texts: JobTexts) -> Iterator[LastError]:
    """Yield the masked errors of a job's attempts, if `read_masked` has fetched them."""
    for failure in job.attempt_failures:
        message = texts.text(failure.message, is_cut=len(failure.message) >= MAX_FETCHED)
        yield LastError(failure.error_class, message, failure.traceback, texts)


def crash_note(job: Job) -> str:
    """Return what to show beside a job's last error if an earlier attempt lost its lease.

    The error may only be an effect of that, such as "the previous sync is still running".
    """
    if job.lease_losses and job.error_class and not job.error_class.endswith(".LeaseLost"):
        return _("An earlier attempt lost its lease, so its worker may have crashed.")
    return ""


def _with_small_texts(jobs: Any, with_tracebacks: bool = True) -> Iterator[Any]:
    """Yield the jobs with the start of their last error, its traceback, and any small payload."""
    is_small = LessThanOrEqual(sql.Bytes("payload_text"), MAX_FETCHED)
    rows = jobs.annotate(
        payload_bytes=sql.Bytes("payload_text"),
        small_payload=Case(When(is_small, then=F("payload_text")), output_field=RawTextField()),
        error_start=Substr("last_error", 1, MAX_FETCHED, output_field=RawTextField()),
    )
    left = rows.prefetch_related(None).iterator()
    while chunk := list(islice(left, CHUNK)):
        messages = {job.pk: job.error_start for job in chunk}
        tracebacks = last_tracebacks(jobs.db, messages) if with_tracebacks else {}
        for job in chunk:
            if job.small_payload is not None:
                job.payload_text = job.small_payload
            job.last_traceback = tracebacks.pop(job.pk, "")
            yield job


class _LargePayloads:
    """Fetches the large payloads without which errors can't be masked, and counts their bytes."""

    def __init__(self, budget: float) -> None:
        self.budget = self._recovered_budget = budget

    def fetch_if_needed(self, job: Any, *, has_failures: bool) -> Any:
        """Fetch the payload of a job with errors; return the job, or None if it is now deleted."""
        if job.error_start:
            self.budget -= _fetch_payload(job)
            return job if job.holds("payload_text") else None
        if has_failures and self._recovered_budget > 0:
            self._recovered_budget -= _fetch_payload(job)
        return job


def _fetch_payload(job: Any) -> int:
    """Fetch a large payload, unless the job has been deleted; return its size."""
    row = Job.objects.using(job._state.db).filter(pk=job.pk)
    for text in row.values_list("payload_text", flat=True):
        job.payload_text = text
    return int(job.payload_bytes)


def _masked_error(job: Any, texts: JobTexts) -> LastError:
    error = job.error_start or ""
    message = texts.text(error, is_cut=len(error) >= MAX_FETCHED)
    return LastError(job.error_class, message, job.last_traceback, texts)


def _has_text(job: Any) -> bool:
    return bool(job.error_start or (job.progress_note and job.finished_at is None))


def _may_name_secret(job: Any) -> bool:
    has_name = job.job_id or (job.subject and not _OBJECT.fullmatch(job.subject))
    return bool(has_name) and not JobTexts(job).is_message


def _masked_names(job: Any) -> dict[str, str | None]:
    """Return the key and the subject, which are masked for everyone, like the arguments."""
    names = {"job_id": job.job_id, "subject": job.subject}
    if _may_name_secret(job) and not job.holds("payload_text"):
        return {column: name and MASK for column, name in names.items()}
    return {column: name and shown_name(job, name) for column, name in names.items()}


def _summary(job: Any, *, with_secrets: bool) -> Summary:
    texts = JobTexts(job, with_secrets=with_secrets)
    # Masked for everyone, because lists are often left open on shared screens.
    is_large = job.small_payload is None
    arguments = _("(large payload)") if is_large else _first_line(JobTexts(job).arguments)
    status = status_of(job, job.now)
    if not with_secrets and not job.holds("payload_text"):
        hint = _("(see the job's details)") if job.error_start else ""
        return Summary(status, arguments, hint, awaits="…" if job.awaited else "")
    error = _masked_error(job, texts)
    message, details = _first_line(error.line), tuple(map(_first_line, error.details))
    note, awaits = texts.text(job.progress_note), texts.text(job.awaited or "")
    return Summary(status, arguments, message, note, awaits, details)


def _first_line(text: str) -> str:
    line = text.strip().partition("\n")[0]
    return line if len(line) <= MAX_LINE else f"{line[:MAX_LINE]}…"
