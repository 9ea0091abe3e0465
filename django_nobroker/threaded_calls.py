"""Calls functions that may block for ever, such as a cancel request or a log handler."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress

from .db.clock import monotonic

# Seconds. It is enough for a server to accept a cancel request.
DEFAULT_TIMEOUT = 1.0


def call_on_threads(
    functions: Iterable[Callable[[], object]], timeout: float = DEFAULT_TIMEOUT
) -> bool:
    """Call each function on its own thread; return whether all succeeded in time.

    Errors are ignored, and a function that is late goes on in the background.
    """
    results = []

    def call(function: Callable[[], object]) -> None:
        with suppress(Exception):
            results.append(function())

    until = monotonic() + timeout
    threads = [
        threading.Thread(target=call, args=[one], name="nobroker-call", daemon=True)
        for one in functions
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until - monotonic()))
    return len(results) == len(threads)
