"""Extends Celery's result backends with `chords`, and refuses a wait that could never end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from celery import Celery
from celery.result import ResultSet
from django.db import OperationalError, connections
from django.db.transaction import TransactionManagementError

from .. import sql
from ..models import Job, State
from . import chords, messages, outbox, worker
from .app import is_bridged, is_own
from .connections import patiently

# How many of a workflow's tasks are looked up before a wait.
LOOKED_UP = 100

_get_backend = Celery._get_backend


def install() -> None:
    """Extend the project's result backends. Celery creates one per thread, and has no hook."""
    Celery._get_backend = _get_extended_backend


def _get_extended_backend(app: Celery) -> Any:
    backend = _get_backend(app)
    # Also after moving back to a broker: chords that were started on the bridge must still end.
    if is_bridged(app) or is_own(app):
        original = backend.on_chord_part_return
        backend.on_chord_part_return = partial(chords.end_part, backend, original)
    if is_bridged(app):
        backend.store_result = partial(_store, backend.store_result)
        backend.apply_chord = partial(chords.start, backend)
        backend.set_chord_size = partial(chords.set_size, backend)
        backend.add_to_chord = partial(chords.add_part, backend)
        for name in ("wait_for_pending", "iter_native"):
            if hasattr(backend, name):
                setattr(backend, name, partial(_wait, getattr(backend, name)))
    return backend


def _store(store: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    # The backend may use the connection of a task that has run for hours.
    return patiently(store, *args, **kwargs) if worker.is_serving else store(*args, **kwargs)


def _wait(wait: Callable[..., Any], result: Any, *args: Any, **kwargs: Any) -> Any:
    if connections[sql.database(None)].in_atomic_block:
        _refuse_uncommitted(result)
    return wait(result, *args, **kwargs)


def _refuse_uncommitted(result: Any) -> None:
    subjects = [*map(messages.subject, _task_ids(result))][:LOOKED_UP]
    jobs = Job.objects.using(sql.database(None))
    job = jobs.filter(subject__in=subjects, state=State.READY).only("task").first()
    if job is None:
        return
    # On SQLite, our own transaction may keep others from reading.
    with suppress(OperationalError):
        if outbox.call_on_new_connection(jobs.filter(pk=job.pk).exists):
            return
    raise TransactionManagementError(
        f"The task {job.task} cannot start until this transaction commits, so waiting for its "
        "result would never end. Wait after the commit; in a view with ATOMIC_REQUESTS, use "
        "@transaction.non_atomic_requests."
    )


def _task_ids(result: Any) -> Iterator[str]:
    """Yield the ids of a result and of what it waits for, the earliest first."""
    steps = []
    while result is not None:
        steps.append(result)
        result = getattr(result, "parent", None)
    for step in reversed(steps):
        if isinstance(step, ResultSet):
            for member in step.results[:LOOKED_UP]:
                yield from _task_ids(member)
        else:
            yield step.id
