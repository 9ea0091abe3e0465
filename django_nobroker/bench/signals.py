"""Defers Ctrl-C and SIGTERM to points where the benchmark can clean up."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from .errors import Interrupted

ENDING = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)
)


@contextmanager
def deferred_signals() -> Iterator[Callable[[], None]]:
    """Yield a function that raises Interrupted after a signal; a second signal is not deferred.

    Installs no handlers outside the main thread, or for ignored signals such as SIGHUP under nohup.
    """
    received: list[int] = []
    before: dict[int, Any] = {}

    def receive(number: int, frame: object) -> None:
        received.append(number)
        for other, handler in before.items():
            signal.signal(other, handler)

    def check() -> None:
        if received:
            raise Interrupted(received[0])

    if threading.current_thread() is threading.main_thread():
        wanted = [number for number in ENDING if signal.getsignal(number) != signal.SIG_IGN]
        before = {number: signal.signal(number, receive) for number in wanted}
    try:
        yield check
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
