"""Chords that complete once, even if a part runs twice.

Celery's result backends count the parts that return, so a repeated part ends a chord too early, and
its callback is lost. Here each part checks whether all results are stored. If they are, it enqueues
Celery's own joining task under a unique key.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NoReturn

import celery
from celery import Celery
from celery.backends.redis import RedisBackend

from .app import is_bridged, queue_of

JOIN = "celery.chord_unlock"
_get_backend = Celery._get_backend


def install() -> None:
    """Extend every result backend. Celery creates one per thread, and has no hook for that."""
    Celery._get_backend = _get_extended_backend


def _get_extended_backend(app: Celery) -> Any:
    backend = _get_backend(app)
    # This one counts each part once.
    if isinstance(backend, RedisBackend) and celery.VERSION >= (5, 7):
        return backend
    backend.on_chord_part_return = partial(_part_returned, backend, backend.on_chord_part_return)
    if is_bridged(app):
        backend.apply_chord = partial(_start, backend)
        backend.add_to_chord = _add_part
    return backend


def _key(group_id: str) -> str:
    return f"chord-{group_id}"


def _start(backend: Any, header: tuple[str, Any], body: Any, **options: Any) -> None:
    backend.ensure_chords_allowed()
    group_id, results = header
    backend.app.GroupResult(_key(group_id), list(results)).save(backend)


def _add_part(*args: Any) -> NoReturn:
    raise NotImplementedError("add_to_chord() requires the Redis result backend of Celery 5.7.")


def _part_returned(
    backend: Any, original: Any, request: Any, state: str, result: Any, **kwargs: Any
) -> None:
    app = backend.app
    parts = backend.restore_group(_key(request.group), cache=False)
    if parts is None:
        # The chord was started through a broker.
        original(request, state, result, **kwargs)
        return
    if backend.get_state(request.id) != state:
        # The task has ignore_result.
        backend.store_result(request.id, result, state, request=request)
    # The last part is the most likely to be unfinished.
    if all(part.ready() for part in reversed(parts.results)):
        callback = app.signature(request.chord)
        app.tasks[JOIN].apply_async(
            (request.group, callback),
            {"result": [part.as_tuple() for part in parts.results]},
            # A failed chord can still succeed if its dead parts are retried.
            task_id=f"{parts.id}-{'done' if parts.successful() else 'failed'}",
            queue=queue_of(app, callback.task, callback.options),
        )
