"""Celery's remote control commands: `revoke` cancels jobs, and all others raise."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from celery import signals
from celery.app.task import Context
from celery.utils.functional import maybe_list
from celery.worker.request import Request
from django.db import transaction

from .. import sql, transitions
from ..exceptions import SerializationError, UnknownTask
from ..models import Job, JobQuerySet, State
from ..transitions.enqueue import Terms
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
    for job in jobs:
        if transitions.cancel(jobs.filter(pk=job.pk)):
            with suppress(SerializationError, UnknownTask):
                report = partial(report_revoked, messages.to_request(job))
                transaction.on_commit(report, using=jobs.db)


def _remember(alias: str, task_id: str) -> None:
    """Revoke a task that is not published yet, such as a later link of a chain."""
    terms = Terms(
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


def report_revoked(request: Request, *, expired: bool = False) -> None:
    """Store the state REVOKED and send `task_revoked`."""
    task, context = request.task, Context(request.request_dict)
    reason = "expired" if expired else "revoked"
    task.backend.mark_as_revoked(request.id, reason, context, store_result=request.store_errors)
    signals.task_revoked.send(task, request=context, terminated=False, signum=None, expired=expired)
