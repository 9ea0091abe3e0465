"""Chords, whose state and results stay in the job database until they end.

Each part records its result under its own id, so a part that runs twice counts once. The part that
completes the chord enqueues Celery's own joining task, which reads those records.

A chord without records was started by release 0.3 or through a broker, and ends in the result
backend.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from functools import partial
from typing import Any

import celery
from celery import states
from celery.backends.base import BaseBackend
from celery.result import AsyncResult, GroupResult, result_from_tuple
from celery.worker.request import Request
from django.db import transaction
from django.utils.encoding import force_bytes
from kombu import serialization

from .. import sql
from ..outcomes import Skip
from . import continuations, outbox
from .app import route_of
from .connections import retrying
from .records import DAY, Kind, Records

JOIN = "celery.chord_unlock"
# How long records are kept: of a chord that never ends; of a failed one, whose dead parts may be
# retried; and of a finished one, whose parts may run again.
KEEP_OPEN, KEEP_FAILED, KEEP_DONE = 365 * DAY, 30 * DAY, DAY


def _legacy_key(group_id: str) -> str:
    """Return where releases 0.3 to 0.5 keep a chord, in the result backend."""
    return f"chord-{group_id}"


def _counts_parts(backend: Any) -> bool:
    """Return whether this backend counts the parts of the chords that it keeps itself."""
    # Importing its class would require redis.
    return type(backend).__module__ == "celery.backends.redis" and celery.VERSION >= (5, 7)


def start(backend: Any, header: tuple[str, Any], body: Any, **options: Any) -> None:
    """Record a new chord. Celery sets its size before it publishes the last part."""
    backend.ensure_chords_allowed()
    group_id, results = header
    chord: dict[str, Any] = {"id": celery.uuid()}
    # With such a backend, a generator of parts is consumed while they are published.
    if type(results) in (list, tuple) or not _counts_parts(backend):
        parts = [part.as_tuple() for part in results]
        if any(isinstance(part, GroupResult) for part in results):
            chord["shape"] = parts
    continuations.record(partial(_start, group_id, chord))


def _start(group_id: str, chord: dict[str, Any]) -> None:
    # The same signature may be applied again.
    for kind in (Kind.CHORD, Kind.PART, Kind.ADDED_PART):
        Records(kind, group_id).rows.delete()
    Records(Kind.CHORD, group_id).put({"header": chord}, KEEP_OPEN)


def set_size(backend: Any, group_id: str, size: int) -> None:
    """Record how many parts a chord has."""
    continuations.record(partial(Records(Kind.CHORD, group_id).put, {"size": size}, KEEP_OPEN))


def add_part(backend: Any, group_id: str, result: AsyncResult) -> None:
    """Make a running chord wait for one more part."""
    retrying(partial(Records(Kind.ADDED_PART, group_id).put, {result.id: None}, KEEP_OPEN))
    # Otherwise a chord that is also kept in the backend would end without this part.
    if _counts_parts(backend):
        type(backend).add_to_chord(backend, group_id, result)
    elif backend.get_result(_legacy_key(group_id)):
        backend.store_result(_legacy_key(group_id), None, "CHORD")


def end_part(
    backend: Any, original: Callable[..., Any], request: Any, state: str, result: Any, **kwargs: Any
) -> None:
    """Record the result of a part, and enqueue the join if it was the last.

    A part must commit its record before it counts the others, so this precedes its job's outcome.
    """
    if request.id and request.group:
        step = partial(_end_part, backend, original, request, state, result, **kwargs)
        continuations.outside_transactions(step, is_success=state == states.SUCCESS)


def _end_part(
    backend: Any, original: Callable[..., Any], request: Any, state: str, result: Any, **kwargs: Any
) -> None:
    chord = Records(Kind.CHORD, request.group).read()
    if "done" in chord:
        return
    if "header" in chord or "size" in chord:
        _record_part(backend, request, state, result)
        _join_if_complete(backend, request, chord)
    elif legacy := backend.get_result(_legacy_key(request.group)):
        if backend.get_state(request.id) != state:
            # The task has ignore_result.
            backend.store_result(request.id, result, state, request=request)
        _join_if_stored(backend, request, legacy)
    else:
        original(request, state, result, **kwargs)


def _record_part(backend: Any, request: Any, state: str, result: Any) -> None:
    parts = Records(Kind.PART, request.group)
    data = b64encode(force_bytes(backend.encode(backend.encode_result(result, state)))).decode()
    # The state comes first, so that `_join_if_complete` need not read the results.
    value = [state, request.group_index, data]
    # As in Celery's backends, a success is final.
    if state == states.SUCCESS or (parts.get(request.id) or [None])[0] != states.SUCCESS:
        parts.put({request.id: value}, KEEP_OPEN)


def _join_if_complete(backend: Any, request: Any, chord: dict[str, Any]) -> None:
    if "size" not in chord:
        # The last part may have been published, and have ended, before this one was recorded.
        chord = Records(Kind.CHORD, request.group).read()
    rows = Records(Kind.PART, request.group).rows
    # Count the ended parts first, because a part may add others before it ends.
    ended, added = rows.count(), Records(Kind.ADDED_PART, request.group).rows.count()
    if "size" not in chord or ended < chord["size"] + added:
        return
    succeeded = not rows.exclude(value__startswith=f'["{states.SUCCESS}"').exists()
    header = chord.get("header", {"id": request.group})
    if (parts := header.get("shape")) is None:
        found = Records(Kind.PART, request.group).read()
        order = sorted(found, key=lambda name: (found[name][1] is None, found[name][1] or 0))
        parts = [((name, None), None) for name in order]
    _join(backend.app, request, header["id"], parts, succeeded=succeeded)


def _join_if_stored(backend: Any, request: Any, legacy: dict[str, Any]) -> None:
    """End a chord that release 0.3 has started."""
    app, parts = backend.app, legacy["parts"]
    # The last part is the most likely to be unfinished.
    if all(result_from_tuple(part, app).ready() for part in reversed(parts)):
        succeeded = all(result_from_tuple(part, app).successful() for part in parts)
        _join(app, request, legacy["id"], parts, succeeded=succeeded)


def _join(app: celery.Celery, request: Any, chord_id: str, parts: Any, *, succeeded: bool) -> None:
    # A failed chord can still succeed if its dead parts are retried.
    outcome = "done" if succeeded else "failed"
    # The callback's parent is the last part, not the join.
    callback = app.signature(request.chord).clone(parent_id=request.id)
    messages: list[outbox.Message] = []
    with outbox.holding(messages.append):
        app.tasks[JOIN].apply_async(
            (request.group, callback),
            {"result": parts},
            task_id=f"{chord_id}-{outcome}",
            root_id=request.root_id,
            parent_id=request.id,
            serializer=_serializer(app, request, callback),
            **route_of(app, callback),
        )
    with transaction.atomic(using=sql.database(None)):
        if Records(Kind.CHORD, request.group).add(outcome, None, KEEP_OPEN):
            outbox.write(messages)


def _serializer(app: celery.Celery, request: Any, callback: Any) -> str:
    """Return a serializer for the callback's arguments, preferably the one they have come in."""
    if content_type := (request.get("properties") or {}).get("content_type"):
        return str(serialization.registry.type_to_name[content_type])
    default = getattr(app.tasks.get(callback.task), "serializer", app.conf.task_serializer)
    return str(callback.options.get("serializer") or default)


def prepare_join(request: Request) -> list[continuations.Step]:
    """Let Celery's joining task read the recorded results; return what then removes them."""
    group_id, (chord_id, _, outcome) = request.args[0], request.id.rpartition("-")
    chord = Records(Kind.CHORD, group_id).read()
    if outcome == "failed" and "done" in chord:
        # Its dead parts were retried meanwhile, and another join publishes the callback.
        raise Skip(expired=False)
    recorded = _Recorded(request.task.backend, group_id)
    if recorded.parts:
        request.kwargs["result_from_tuple"] = recorded.from_tuple
    # The records are those of a newer chord if the signature was applied again.
    if outcome in chord and chord.get("header", {"id": chord_id})["id"] == chord_id:
        return [partial(_expire, group_id, is_done=outcome == "done")]
    return []


def _expire(group_id: str, *, is_done: bool) -> None:
    Records(Kind.CHORD, group_id).keep_for(KEEP_DONE if is_done else KEEP_FAILED)
    for parts in (Records(Kind.PART, group_id), Records(Kind.ADDED_PART, group_id)):
        if is_done:
            parts.rows.delete()
        else:
            parts.keep_for(KEEP_FAILED)


class _Recorded(BaseBackend):
    """A result backend that reads a chord's records, and the real backend for other results."""

    def __init__(self, backend: Any, group_id: str) -> None:
        super().__init__(backend.app, max_cached_results=-1)
        self._backend = backend
        self.parts = Records(Kind.PART, group_id).read()

    def is_cached(self, task_id: str) -> bool:
        # Celery only names a failed part whose result is cached.
        return True

    def from_tuple(self, part: Any, app: celery.Celery) -> Any:
        first, members = part
        task_id = first[0] if isinstance(first, list | tuple) else first
        if members is None:
            return AsyncResult(task_id, backend=self, app=app)
        results = [self.from_tuple(member, app) for member in members]
        return GroupResult(task_id, results, app=app)

    def _get_task_meta_for(self, task_id: str) -> Any:
        if task_id not in self.parts:
            return self._backend.get_task_meta(task_id)
        state, _, data = self.parts[task_id]
        meta = {"task_id": task_id, "status": state, "traceback": None}
        return self._backend.meta_from_decoded(
            {**meta, "result": self._backend.decode(b64decode(data))}
        )
