"""wait() and async_wait(): poll a job or a task result until it has ended."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar, overload

from asgiref.sync import sync_to_async
from django.db import connections

from .. import compat
from ..db.clock import monotonic
from ..db.reconnecting import closes_broken_connections
from ..exceptions import JobNotFound, QueueError
from ..tasks.backends import backend_of, database_of, is_ours
from ..values.arguments import seconds_of
from .messages import identify, immediate_result

if TYPE_CHECKING:
    from ..models import Job
    from ..tasks.framework import TaskResult

Awaited = TypeVar("Awaited", bound="Job | TaskResult[..., Any]")
# Seconds between two polls, which double from the first to the longest.
FIRST_PAUSE = 0.01
LONGEST_PAUSE = 0.25


@overload
def wait(job_or_result: Awaited, timeout: float | timedelta) -> Awaited: ...
@overload
def wait(job_or_result: int | str, timeout: float | timedelta) -> Job: ...
def wait(job_or_result: Any, timeout: float | timedelta) -> Any:
    """Return a Job or TaskResult, refreshed, once it is done, dead or cancelled.

    For an ID, return the Job. For the duplicate of a unique job, wait for and return the job that
    runs in its place.

    Raises TimeoutError after `timeout` seconds, QueueError inside a transaction on the job's
    database, and JobNotFound or TaskResultDoesNotExist if the job was deleted.
    """
    job_or_result = _found(job_or_result)
    pauses = _pauses(job_or_result, seconds_of(timeout, "timeout", at_least=0))
    while (ended := _ended(job_or_result)) is None:
        time.sleep(next(pauses))
    return ended


@overload
async def async_wait(job_or_result: Awaited, timeout: float | timedelta) -> Awaited: ...  # noqa: ASYNC109
@overload
async def async_wait(job_or_result: int | str, timeout: float | timedelta) -> Job: ...  # noqa: ASYNC109
async def async_wait(job_or_result: Any, timeout: float | timedelta) -> Any:  # noqa: ASYNC109
    """Like wait(), without blocking the event loop or holding a thread between polls."""
    job_or_result = await sync_to_async(_found)(job_or_result)
    pauses = _pauses(job_or_result, seconds_of(timeout, "timeout", at_least=0))
    while (ended := await sync_to_async(_ended)(job_or_result)) is None:  # noqa: ASYNC110
        await asyncio.sleep(next(pauses))
    return ended


@closes_broken_connections
def _found(awaited: Any) -> Any:
    """Return the job for an ID, and anything else unchanged."""
    from .. import sql
    from ..models import Job

    if not isinstance(awaited, int | str):
        return awaited
    if isinstance(awaited, str) and (result := immediate_result(awaited)):
        return result
    pk, _ = identify(awaited, None, "wait for")
    if job := Job.objects.using(sql.database()).filter(pk=pk).first():
        return job
    raise _gone(f"job {pk}")


def _gone(job: object) -> JobNotFound:
    return JobNotFound(
        f"Cannot wait for {job}: it was rolled back or deleted. KEEP_DONE sets how long a finished "
        "job is kept."
    )


def _pauses(awaited: Any, timeout: float) -> Iterator[float]:
    """Yield the seconds to sleep before each poll; raise TimeoutError when the time is up."""
    deadline, pause = monotonic() + timeout, FIRST_PAUSE
    while (left := deadline - monotonic()) > 0:
        yield min(pause, left)
        pause = min(2 * pause, LONGEST_PAUSE)
    error: Any = TimeoutError(
        f"Timed out after {timeout:g} s waiting for {_name(awaited)}, which may still run. "
        f"For its state, run: manage.py nobroker show {awaited.id}"
    )
    backend = backend_of(awaited)
    if backend is None or is_ours(backend):
        error.awaited_job = identify(awaited, backend)
    raise error


def deadlock_behind(error: TimeoutError, waiter: Job) -> QueueError | None:
    """Explain the timeout of a running job's wait(), if no other slot could have ended that."""
    from ..models import UNFINISHED, Job, State, WorkerProcess

    pk, alias = getattr(error, "awaited_job", (0, ""))
    jobs = Job.objects.using(alias)
    found = jobs.filter(pk=pk).first() if alias else None
    if found is None or (job := found.survivor()).state not in UNFINISHED:
        return None
    workers = [
        one for one in WorkerProcess.objects.using(alias).up() if one.served.serves(job.queue)
    ]
    waiters = jobs.filter(state=State.LEASED, leased_by__in=[one.pk for one in workers])
    # If it is due, jobs like the waiter are taken to be waiting too.
    is_due = jobs.due().filter(pk=job.pk).exists()
    alike = {"queue": waiter.queue, "task": waiter.task} if is_due else {"pk": waiter.pk}
    if sum(one.concurrency for one in workers) > waiters.filter(**alike).count():
        return None
    deadlock = QueueError(
        f"{waiter} waited for {job}, but no other worker or slot could run that. Instead of "
        "calling wait() in a job, enqueue the rest of the work with after=."
    )
    deadlock.__cause__ = error
    return deadlock


@closes_broken_connections
def _ended(awaited: Any) -> Any:
    """Refresh a job or a result, and return it if it has ended."""
    # Imported here, so that a module of tasks can import wait() before the apps are ready.
    from ..models import UNFINISHED, Job

    if isinstance(awaited, Job):
        _refuse_transaction(awaited, awaited._state.db)
        try:
            # Name the fields, or deferred ones would stay deferred.
            awaited.refresh_from_db(fields=[field.name for field in Job._meta.fields])
        except Job.DoesNotExist:
            raise _gone(awaited) from None
        job = awaited.survivor()
        return None if job.state in UNFINISHED else job
    if not hasattr(awaited, "is_finished"):
        raise TypeError(f"wait() takes an ID, a Job or a TaskResult, not {type(awaited).__name__}.")
    backend = awaited.task.get_backend()
    _refuse_transaction(awaited, database_of(backend))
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
