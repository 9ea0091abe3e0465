"""Progress output: a bar on a terminal, otherwise one line per step."""

from __future__ import annotations

from collections.abc import Callable

WIDTH = 24
CLEAR = "\r\x1b[K"


class Progress:
    """Writes to standard error, so that standard output has only the results."""

    def __init__(self, write: Callable[[str], object], *, is_terminal: bool) -> None:
        self._write = write
        self._is_terminal = is_terminal

    def tell(self, position: int, total: int, what: str) -> None:
        """Report the start of a step, counted from 1."""
        if not self._is_terminal:
            self._write(f"{position}/{total} {what}\n")
            return
        done = WIDTH * (position - 1) // total
        bar = "#" * done + "." * (WIDTH - done)
        self._write(f"{CLEAR}[{bar}] {position}/{total} {what}")

    def end(self) -> None:
        """Clear the bar."""
        if self._is_terminal:
            self._write(CLEAR)
