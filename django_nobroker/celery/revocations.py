"""Revoked tasks. A revocation is a record, so it also stops a task that is published later."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from signal import Signals

from celery import platforms, signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError
from celery.worker import state as worker_state
from celery.worker.request import Request
from django.db import transaction
from django.db.models import Q, Subquery

from .. import sql, transitions
from ..db.clock import monotonic
from ..exceptions import SerializationError, UnknownTask
from ..models import Job, JobQuerySet, State
from ..sql import table_version
from ..transitions import termination
from ..transitions.conflicts import retry_on_conflict
from . import messages
from .app import get_app, get_task
from .records import Kind, Records

# The task of the cancelled jobs with which release 0.3 recorded a revocation.
MARKER = "celery.revoked"
# Jobs that were leased together share one query for this many seconds, if nothing is revoked.
SHARED_FOR = 0.05

# For each task id, the ids of the jobs that the revocation has cancelled.
_revoked = Records(Kind.REVOKED)
# The lease time of the last job for which there was no revocation at all, and when that was.
_none_found: tuple[object, float] = (None, 0.0)


def jobs_of(task_id: str) -> JobQuerySet:
    """Return the jobs of a task id, the newest first."""
    return Job.objects.using(sql.database(None)).about(messages.subject(task_id))


def revoked_ids() -> list[str]:
    """Return the task ids whose revocation has not expired."""
    return list(_revoked.live.values_list("name", flat=True))


def signal_named(name: str | int | None) -> Signals:
    """Return the signal that `revoke()` was given, or raise ValueError."""
    try:
        return Signals(platforms.signals.signum(name or "SIGTERM"))
    except (AttributeError, TypeError, ValueError):
        raise ValueError(
            f"Nothing was revoked, because {name!r} is not a signal. Use a name such as 'SIGTERM'."
        ) from None


def revoke(task_id: str, signal: Signals | None) -> None:
    """Cancel the waiting jobs of a task id, and with a signal its running job too."""
    affected = (State.READY, State.LEASED) if signal else (State.READY,)
    jobs = jobs_of(task_id).filter(state__in=affected)
    found = list(jobs)
    _revoked.put({task_id: []}, worker_state.REVOKE_EXPIRES)
    waiting = jobs_of(task_id).filter(state__in=(State.READY, State.CANCELLED))
    count = _terminate(task_id, signal) if signal else transitions.withdraw(waiting)
    # Not `found`: a worker may have leased one of those meanwhile.
    if ids := list(jobs_of(task_id).filter(state=State.CANCELLED).values_list("pk", flat=True)):
        _revoked.put({task_id: ids}, worker_state.REVOKE_EXPIRES)
    if not count:
        transaction.on_commit(partial(_store_if_unpublished, task_id), using=jobs.db)
        return
    for job in found:
        if not messages.is_json(job):
            # report_cancelled() cannot see the chain and chord of a pickled message.
            with suppress(SerializationError, UnknownTask):
                context = Context(messages.to_request(job).request_dict)
                transaction.on_commit(partial(_store_revoked, context), using=jobs.db)


def _terminate(task_id: str, signal: Signals) -> int:
    # All states, because a job that was cancelled in the admin may still be running.
    jobs = jobs_of(task_id)

    def cancel() -> int:
        with transaction.atomic(using=jobs.db):
            count = transitions.withdraw(jobs, terminate=True)
            termination.name_signal(jobs, signal)
            return count

    return retry_on_conflict(jobs.db, cancel)


def _store_if_unpublished(task_id: str) -> None:
    backend = get_app().backend
    if isinstance(backend, DisabledBackend) or jobs_of(task_id).exists():
        return
    if backend.get_state(task_id) == states.PENDING:
        backend.mark_as_revoked(task_id, "revoked")


def is_revoked(job: Job, request: Request) -> bool:
    """Return whether a job that is about to start must be cancelled instead."""
    global _none_found
    if request.id in worker_state.revoked or _follows_cancelled_job(job, request):
        return True
    if _none_found[0] == job.leased_at and monotonic() - _none_found[1] < SHARED_FOR:
        return False
    if not _revoked.live.exists():
        _none_found = job.leased_at, monotonic()
        return False
    if (cancelled := _revoked.get(request.id)) is None:
        return False
    if job.pk not in cancelled:
        _revoked.put({request.id: [*cancelled, job.pk]}, worker_state.REVOKE_EXPIRES)
    elif jobs_of(request.id).filter(pk=job.pk, state=State.LEASED).exists():
        # An operator has retried the cancelled job, which ends the revocation.
        _revoked.rows.filter(name=request.id).delete()
        return False
    return True


def _follows_cancelled_job(job: Job, request: Request) -> bool:
    """Return whether a cancelled job stops this one, which another task has published.

    That job is a MARKER, or a cancelled run that release 0.3 has published a retry of.
    """
    if not request.parent_id:
        return False
    jobs = jobs_of(request.id)
    stopping = Q(task=MARKER)
    if request.request_dict.get("retries") and job.fence <= 1:
        stopping |= Q(pk=Subquery(jobs.filter(pk__lt=job.pk).values("pk")[:1]))
    return jobs.filter(stopping, state=State.CANCELLED).exists()


def report_cancelled(jobs: JobQuerySet) -> None:
    """Report cancelled jobs as revoked. This runs in the admin too, so it unpickles no message."""
    # A copy of the database that is being adopted may share its original's result backend.
    if table_version.guard(jobs.db):
        return
    for job in jobs.exclude(task=MARKER):
        requests = termination.requested(jobs.db, [job]) if job.leased_by else {}
        if stop := requests.get((job.pk, job.fence - 1)):
            report_revoked(messages.to_context(job), "terminated", stop.signal or Signals.SIGTERM)
        else:
            report_revoked(messages.to_context(job), "revoked")


def report_revoked(request: Context, reason: str, signal: Signals | None = None) -> None:
    """Store the state REVOKED and send `task_revoked`. `reason`: revoked, terminated or expired."""
    _store_revoked(request, reason)
    if not signals.task_revoked.receivers:
        return
    task = None
    with suppress(UnknownTask):
        task = get_app().tasks.get(request.task) or get_task(request.task)
    signals.task_revoked.send(
        task, request=request, terminated=bool(signal), signum=signal, expired=reason == "expired"
    )


def _store_revoked(request: Context, reason: str = "revoked") -> None:
    task = get_app().tasks.get(request.task)
    backend = (task or get_app()).backend
    if isinstance(backend, DisabledBackend):
        return
    store = not task or not request.ignore_result or task.store_errors_even_if_ignored
    # A job can still be cancelled for a moment after its task has succeeded.
    store = store and backend.get_state(request.id) != states.SUCCESS
    # Unlike mark_as_revoked(), this also ends the rest of a chain, which a chord may wait for.
    error, options = TaskRevokedError(reason), {"call_errbacks": False, "state": states.REVOKED}
    backend.mark_as_failure(request.id, error, request=request, store_result=store, **options)
