"""Stores *marks* in the metadata of a job with @many: its last call, and the verdict on that call.

They are in the job's row, so they hold for every worker. Each call replaces all marks of the one
before, and leaves the rest of the metadata as it is. Nothing here decides, locks or sends a query.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any

from ...exceptions import SerializationError
from ...models import Job
from ...values import metadata
from ...values.metadata import ALONE, CALL, CALL_SIZE, OUTAGE, QUOTES_SECRET

Marks = dict[str, Any]


def marks_of(job: Job) -> Marks:
    """Return what earlier calls have found out about a leased job."""
    with suppress(SerializationError):
        return valid_marks(metadata.decode(job.metadata_text, "a job")[1], job.attempts - 1)
    return {}


def valid_marks(system: Marks, attempts: int) -> Marks:
    """Return the marks of a verdict that still hold for a job with these `attempts` behind it."""
    marks: Marks = {}
    # A person's retry resets the attempts, and with them the verdict.
    if attempts > 0:
        marks = {key: True for key in (ALONE, OUTAGE) if system.get(key)}
    # A snooze sets this one without using an attempt.
    if type(size := system.get(CALL_SIZE)) is int:
        marks[CALL_SIZE] = size
    return marks


def marked(job: Job, marks: Marks) -> str | None:
    """Return a job's metadata with these marks in place of its last call's; None if unchanged."""
    return _marked(job.metadata_text, tuple(marks.items()))


# Most jobs of a call have the same metadata.
@lru_cache(maxsize=16)
def _marked(text: str | None, marks: tuple[tuple[str, Any], ...]) -> str | None:
    replaced = (CALL, ALONE, OUTAGE, CALL_SIZE, QUOTES_SECRET)
    with suppress(SerializationError):
        own, before = metadata.decode(text, "a job")
        system = {key: value for key, value in before.items() if key not in replaced}
        system |= {key: [*value] if key == CALL else value for key, value in marks if value}
        if system != before:
            return metadata.encode(own, system) or "{}"
    return None
