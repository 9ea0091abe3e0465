"""Celery's remote control commands: `revoke` cancels jobs, and all others raise."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from celery import signals, states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError
from celery.utils.functional import maybe_list
from celery.worker.request import Request
from django.db import transaction

from .. import sql, transitions
from ..exceptions import SerializationError, UnknownTask
from ..models import Job, JobQuerySet, State
from ..sql import formats
from ..transitions.enqueue import EnqueueOptions
from . import messages
from .app import get_app

# The task of a cancelled job that only records that an id is revoked.
MARKER = "celery.revoked"


def execute(command: dict[str, Any]) -> None:
    """Carry out a command, or raise NotImplementedError."""
    method, arguments = command["method"], command["arguments"]
    if method != "revoke":
        raise NotImplementedError(
            f"nobroker:// does not support inspect or the remote control command {method!r}. "
            "Use the admin or manage.py nobroker."
        )
    if arguments.get("terminate") or command.get("reply_to") or command.get("destination"):
        raise NotImplementedError(
            "nobroker:// does not support terminate, reply or destination. Nothing was revoked; "
            "call revoke() without them."
        )
    for task_id in maybe_list(arguments["task_id"]):
        _revoke(task_id)


def _jobs(task_id: str) -> JobQuerySet:
    return Job.objects.using(sql.database(None)).about(messages.subject(task_id))


def _revoke(task_id: str) -> None:
    jobs = _jobs(task_id)
    if not jobs:
        _remember(jobs.db, task_id)
    unfinished = [job for job in jobs if job.state in (State.READY, State.LEASED)]
    if transitions.cancel(jobs.all()):
        for job in unfinished:
            if not messages.is_json(job):
                # report_cancelled() cannot see the chain and chord of a pickled message.
                with suppress(SerializationError, UnknownTask):
                    context = Context(messages.to_request(job).request_dict)
                    transaction.on_commit(partial(_store_revoked, context), using=jobs.db)


def _remember(alias: str, task_id: str) -> None:
    """Revoke a task that is not published yet, such as a later link of a chain."""
    terms = EnqueueOptions(
        queue=get_app().conf.task_default_queue,
        task=MARKER,
        backend=messages.BACKEND,
        subject=messages.subject(task_id),
        max_attempts=1,
    )
    with transaction.atomic(using=alias):
        transitions.enqueue(alias, {}, terms)
        transitions.cancel(_jobs(task_id))


def is_revoked(request: Request) -> bool:
    """Return whether a task was revoked before another task published it."""
    return bool(request.parent_id) and _jobs(request.id).filter(state=State.CANCELLED).exists()


def report_cancelled(jobs: JobQuerySet) -> None:
    """Report cancelled jobs as revoked. This runs in the admin too, so it unpickles no message."""
    # A copy of the database that is being adopted may share its original's result backend.
    if formats.guard(jobs.db):
        return
    for job in jobs.exclude(task=MARKER):
        report_revoked(messages.to_context(job))


def report_revoked(request: Context, *, expired: bool = False) -> None:
    """Store the state REVOKED and send `task_revoked`."""
    _store_revoked(request, "expired" if expired else "revoked")
    task = get_app().tasks.get(request.task)
    signals.task_revoked.send(task, request=request, terminated=False, signum=None, expired=expired)


def _store_revoked(request: Context, reason: str = "revoked") -> None:
    task = get_app().tasks.get(request.task)
    backend = (task or get_app()).backend
    # A job can still be cancelled for a moment after its task has succeeded.
    if isinstance(backend, DisabledBackend) or backend.get_state(request.id) == states.SUCCESS:
        return
    store = not task or not request.ignore_result or task.store_errors_even_if_ignored
    # Unlike mark_as_revoked(), this also ends the rest of a chain, which a chord may wait for.
    error, options = TaskRevokedError(reason), {"call_errbacks": False, "state": states.REVOKED}
    backend.mark_as_failure(request.id, error, request=request, store_result=store, **options)
