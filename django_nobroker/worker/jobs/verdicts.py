"""What follows a call of a function with @many. It is stored in each job's metadata."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from ...exceptions import SerializationError
from ...outcomes import CallFailed, Retry
from ...values import metadata
from .claimed import ClaimedJob

if TYPE_CHECKING:
    from .shared_calls import Call


def runs_alone(call: Call, member: ClaimedJob, error: BaseException) -> bool | None:
    """Return whether a job may have broken its call, or None if this attempt doesn't tell."""
    if member in call.failures:
        return False
    if type(error) is CallFailed or not member.exceptions_of_kind(error, Retry):
        return True
    # A person's retry starts the attempts again, and with them a new verdict.
    return None if member.job.attempts > 1 else False


def marked(call: Call, member: ClaimedJob, is_alone: bool | None = False) -> str | None:
    """Return a job's metadata with its call and with whether it runs alone; None if unchanged."""
    place = (call.job.id, len(call.jobs)) if call.is_shared else None
    return _marked(member.job.metadata_text, place, is_alone)


# Most jobs of a call have the same metadata.
@lru_cache(maxsize=16)
def _marked(text: str | None, call: tuple[int, int] | None, is_alone: bool | None) -> str | None:
    with suppress(SerializationError):
        own, before = metadata.decode(text, "a job")
        system: dict[str, Any] = {**before, metadata.CALL: call and [*call]}
        if is_alone is not None:
            system[metadata.ALONE] = is_alone
        system = {
            key: value
            for key, value in system.items()
            if value or key not in (metadata.CALL, metadata.ALONE)
        }
        if system != before:
            return metadata.encode(own, system) or "{}"
    return None
