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
from celery.result import result_from_tuple

from .app import is_bridged, queue_of

JOIN = "celery.chord_unlock"
_get_backend = Celery._get_backend


def install() -> None:
    """Extend every result backend. Celery creates one per thread, and has no hook for that."""
    Celery._get_backend = _get_extended_backend


def _get_extended_backend(app: Celery) -> Any:
    backend = _get_backend(app)
    # This one counts each part once. Importing its class would require redis.
    if type(backend).__module__ == "celery.backends.redis" and celery.VERSION >= (5, 7):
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
    # Not a saved GroupResult, which every part would have to rebuild in full.
    chord = {"id": celery.uuid(), "parts": [part.as_tuple() for part in results]}
    backend.store_result(_key(group_id), chord, "CHORD")


def _add_part(*args: Any) -> NoReturn:
    raise NotImplementedError("add_to_chord() requires the Redis result backend of Celery 5.7.")


def _part_returned(
    backend: Any, original: Any, request: Any, state: str, result: Any, **kwargs: Any
) -> None:
    app = backend.app
    chord = backend.get_result(_key(request.group))
    if chord is None:
        # The chord was started through a broker.
        original(request, state, result, **kwargs)
        return
    if backend.get_state(request.id) != state:
        # The task has ignore_result.
        backend.store_result(request.id, result, state, request=request)
    # The last part is the most likely to be unfinished.
    if all(result_from_tuple(part, app).ready() for part in reversed(chord["parts"])):
        succeeded = all(result_from_tuple(part, app).successful() for part in chord["parts"])
        callback = app.signature(request.chord)
        app.tasks[JOIN].apply_async(
            (request.group, callback),
            {"result": chord["parts"]},
            # A failed chord can still succeed if its dead parts are retried.
            task_id=f"{chord['id']}-{'done' if succeeded else 'failed'}",
            queue=queue_of(app, callback),
        )
