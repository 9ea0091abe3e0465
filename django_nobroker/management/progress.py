"""A progress bar for long verbs, and deferral of Ctrl-C to the end of a batch."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

WIDTH = 24
CLEAR = "\r\x1b[K"


@contextmanager
def bar(write: Callable[[str], None], total: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that draws a progress bar; clear the bar on exit."""

    def on_progress(position: int) -> None:
        done = WIDTH * min(position, total) // max(total, 1)
        write(f"{CLEAR}[{'#' * done}{'.' * (WIDTH - done)}] {position:,} of {total:,}")

    try:
        yield on_progress
    finally:
        write(CLEAR)


@contextmanager
def interruptions_late() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether Ctrl-C was pressed; a second Ctrl-C raises."""
    if threading.current_thread() is not threading.main_thread():
        yield lambda: False
        return
    found: list[int] = []

    def note(number: int, frame: Any) -> None:
        found.append(number)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    before = signal.signal(signal.SIGINT, note)
    try:
        yield lambda: bool(found)
    finally:
        signal.signal(signal.SIGINT, before)
