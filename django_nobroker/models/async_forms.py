"""Derives an async method from a sync one, so that its signature and logic are written once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from asgiref.sync import sync_to_async

S = TypeVar("S")
P = ParamSpec("P")
R = TypeVar("R")


def async_form(
    method: Callable[Concatenate[S, P], R], undo: Callable[[Any, Any], None] | None = None
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """Return the async form of a method. If a call is cancelled, `undo` receives its result."""
    name = method.__name__

    @wraps(method)
    async def form(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        def call() -> R:
            result: R = _sync_method(self, name)(*args, **kwargs)
            return result

        if undo is None:
            return await sync_to_async(call)()
        return await _undo_if_cancelled(call, partial(undo, self))

    form.__name__ = f"a{name}"
    form.__qualname__ = method.__qualname__.removesuffix(name) + form.__name__
    return form


def _sync_method(instance: Any, name: str) -> Any:
    """Return the method that an async form calls, which may be an override or a mock."""
    sync_classes, async_classes = (
        [cls for cls in type(instance).__mro__ if one in vars(cls)] for one in (name, f"a{name}")
    )
    if len(sync_classes) > 1 and len(async_classes) > 1:
        # Both forms are overridden, and the async override has called super(). Its sync
        # counterpart would repeat its work, or call it again.
        return getattr(super(async_classes[-2], instance), name, getattr(instance, name))
    return getattr(instance, name)


async def _undo_if_cancelled(call: Callable[[], R], undo: Callable[[R], None]) -> R:
    results: list[R] = []
    is_cancelled = False

    def run() -> None:
        results.append(call())
        # The event loop may have closed by now, and so can't be relied on to ask for this.
        if is_cancelled:
            undo_once()

    def undo_once() -> None:
        if results:
            undo(results.pop())

    try:
        await sync_to_async(run)()
    except asyncio.CancelledError:
        is_cancelled = True
        # This uses the same thread, and so waits for run(). No error may hide the cancellation.
        with suppress(Exception):
            await asyncio.shield(sync_to_async(undo_once)())
        raise
    return results[0]
