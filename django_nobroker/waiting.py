"""wait() and async_wait(): poll a job or a task result until it has ended."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref.sync import sync_to_async
from django.db import connections

from . import compat
from .clock import monotonic
from .exceptions import JobNotFound, QueueError
from .values.arguments import seconds_of

if TYPE_CHECKING:
    from .models import Job
    from .tasks.framework import TaskResult

Awaited = TypeVar("Awaited", bound="Job | TaskResult[..., Any]")
# Seconds between two polls, which double from the first to the longest.
FIRST_PAUSE = 0.01
LONGEST_PAUSE = 0.25


def wait(job_or_result: Awaited, timeout: float | timedelta) -> Awaited:
    """Return a Job or TaskResult, refreshed, once it is done, dead or cancelled.

    For the duplicate of a unique job, wait for and return the job that runs in its place.

    Raises TimeoutError after `timeout` seconds, QueueError inside a transaction on the job's
    database, and JobNotFound or TaskResultDoesNotExist if the job was deleted.
    """
    pauses = _pauses(job_or_result, seconds_of(timeout, "timeout", at_least=0))
    while (ended := _ended(job_or_result)) is None:
        time.sleep(next(pauses))
    return cast(Awaited, ended)


async def async_wait(job_or_result: Awaited, timeout: float | timedelta) -> Awaited:  # noqa: ASYNC109
    """Like wait(), without blocking the event loop or holding a thread between polls."""
    pauses = _pauses(job_or_result, seconds_of(timeout, "timeout", at_least=0))
    while (ended := await sync_to_async(_ended)(job_or_result)) is None:  # noqa: ASYNC110
        await asyncio.sleep(next(pauses))
    return cast(Awaited, ended)


def _pauses(awaited: Any, timeout: float) -> Iterator[float]:
    """Yield the seconds to sleep before each poll; raise TimeoutError when the time is up."""
    deadline, pause = monotonic() + timeout, FIRST_PAUSE
    while (left := deadline - monotonic()) > 0:
        yield min(pause, left)
        pause = min(2 * pause, LONGEST_PAUSE)
    raise TimeoutError(
        f"Timed out after {timeout:g} s waiting for {_name(awaited)}, which may still run. "
        f"For its state, run: manage.py nobroker show {awaited.id}"
    )


def _ended(awaited: Any) -> Any:
    """Refresh a job or a result, and return it if it has ended."""
    # Imported here, so that a module of tasks can import wait() before the apps are ready.
    from .models import UNFINISHED, Job

    if isinstance(awaited, Job):
        _refuse_transaction(awaited, awaited._state.db)
        try:
            # Name the fields, or deferred ones would stay deferred.
            awaited.refresh_from_db(fields=[field.name for field in Job._meta.fields])
        except Job.DoesNotExist:
            raise JobNotFound(
                f"Cannot wait for {awaited}: it was rolled back or deleted. KEEP_DONE sets how "
                "long a finished job is kept."
            ) from None
        job = awaited.survivor()
        return None if job.state in UNFINISHED else job
    if not hasattr(awaited, "is_finished"):
        raise TypeError(f"wait() takes a Job or a TaskResult, not {type(awaited).__name__}.")
    backend = awaited.task.get_backend()
    _refuse_transaction(awaited, getattr(backend, "database", None))
    if backend.supports_get_result or not awaited.is_finished:
        awaited.refresh()
    return awaited if awaited.is_finished else None


def _refuse_transaction(awaited: Any, alias: str | None) -> None:
    if alias is not None and compat.in_transaction(connections[alias]):
        raise QueueError(
            f"Cannot wait for {_name(awaited)} inside a transaction on {alias!r}: workers see "
            "only committed jobs. Wait outside atomic(); with ATOMIC_REQUESTS, decorate the view "
            "with non_atomic_requests."
        )


def _name(awaited: Any) -> str:
    queue = getattr(awaited, "queue", None) or awaited.task.queue_name
    return f"job {awaited.id} in queue {queue}"
