"""Corrects the payload of a job, unless the job has changed since it was read.

A secret that is removed from the payload is removed from the job's errors too: they are masked by
the secrets in the payload, and would show it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from django.db import transaction
from django.db.models import F, Value
from django.db.models.functions import Replace

from .. import conf
from ..fields import RawTextField
from ..models import Attempt, Job
from ..tasks.secrets import secret_positions
from ..values import masks
from .operate import edit, requeue
from .repeats import repeated

# The columns that must be unchanged since the job was read.
SEEN = ("state", "fence", "payload_text")
# Up to this many secrets are replaced in the errors; for more, the errors are masked as a whole.
MOST_SOUGHT = 50


def correct(
    job: Job,
    payload_text: str,
    *,
    retry: bool = False,
    witness: Callable[[], None] = lambda: None,
) -> bool:
    """Replace the payload of a ready or dead job; with `retry`, let it run now.

    Returns False, and changes nothing, if the row has changed since this instance was read: by
    another person, or by a worker that leased it. `witness` is called in the same transaction.
    Raises SerializationError as edit does.
    """
    alias = job._state.db or ""
    jobs = Job.objects.using(alias).filter(pk=job.pk)

    def change() -> bool:
        with transaction.atomic(using=alias):
            row = jobs.select_for_update().first()
            if row is None or any(getattr(row, name) != getattr(job, name) for name in SEEN):
                return False
            if not edit(jobs, payload_text=payload_text, run_now=retry):
                return False
            _forget_secrets(row, payload_text)
            if retry:
                requeue(jobs)
            witness()
            return True

    return repeated(alias, change)


def _forget_secrets(job: Job, payload_text: str) -> None:
    """Mask the secrets that were removed from the payload in the errors of the job."""
    keys = conf.current().secret_keys
    positions = secret_positions(job.task, keys)
    before = masks.words_of(job.payload_text, keys, positions)
    kept = masks.words_of(payload_text, keys, positions) or ()
    gone = None
    if before is not None:
        gone = [word for word in before if word not in kept and _can_be_kept(word)]
    if gone == []:
        return
    if gone and len(gone) > MOST_SOUGHT:
        gone = None
    alias = job._state.db
    attempts = Attempt.objects.using(alias).filter(job=job.pk)
    attempts.update(message=_without(gone, "message"), traceback=_without(gone, "traceback"))
    left = {"last_error": _without(gone, "last_error"), "progress_note": "", "result": None}
    Job.objects.using(alias).filter(pk=job.pk).update(**left)


def _without(words: Sequence[str] | None, name: str) -> Any:
    """Return a column with these words masked, or all of it if they are not known."""
    if words is None:
        return Value(masks.MASK)
    text: Any = F(name)
    for word in words:
        text = Replace(text, Value(word), Value(masks.MASK), output_field=RawTextField())
    return text


def _can_be_kept(word: str) -> bool:
    """Return whether a column can hold a text: not with NUL or lone surrogates."""
    return "\0" not in word and word.encode(errors="ignore").decode() == word
