"""The lines that a job logs in one run: how many are kept, and how they are stored."""

from __future__ import annotations

import json
import re
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

# The bytes that are kept of the first lines, and again of the last.
HALF = 32 * 1024
# The bytes that a line takes in addition to its message.
OVERHEAD = 32
MAX_MESSAGE = 8000
_NOT_IN_UTF8MB3 = re.compile(r"[\ud800-\udfff\U00010000-\U0010ffff]+")
_NOT_IN_ASCII = re.compile(r"[^\x00-\x7f]+")
_LAST_WORD = re.compile(r"""(?<=[\s"'])[^\s"']{1,1000}+\Z""")


class Line(NamedTuple):
    """One record. `dropped` counts the lines that are missing before it."""

    timestamp: float
    level: str
    message: str
    dropped: int = 0


class Lines:
    """Keeps the first and the last lines. Not thread-safe."""

    def __init__(self) -> None:
        self._first: list[Line] = []
        self._last: deque[tuple[Line, int]] = deque()
        self._first_size = self._last_size = self._dropped = 0

    def append(self, line: Line) -> None:
        """Add a line, and drop the oldest of the last lines that no longer fit."""
        size = len(line.message.encode(errors="replace")) + OVERHEAD
        if not self._last and self._first_size + size <= HALF:
            self._first.append(line)
            self._first_size += size
            return
        self._last.append((line, size))
        self._last_size += size
        while self._last_size > HALF and len(self._last) > 1:
            self._last_size -= self._last.popleft()[1]
            self._dropped += 1

    def kept(self) -> list[Line]:
        """Return the lines in order."""
        last = [line for line, _ in self._last.copy()]
        if self._dropped:
            last[0] = last[0]._replace(dropped=self._dropped)
        return self._first + last


def shortened(message: str) -> str:
    """Cut the middle out of a long message, with the mark that the redactor looks for.

    A part of a credential can't be recognized, and neither can one without its name. So the start
    ends with a whole word, and the end has only whole lines, such as those of a traceback.
    """
    if len(message) <= MAX_MESSAGE:
        return message
    end = message[-MAX_MESSAGE // 2 :].partition("\n")[2]
    start = _LAST_WORD.sub("", message[: MAX_MESSAGE - len(end)])
    return f"{start}\n… {len(message) - len(start) - len(end):,} characters cut …\n{end}"


def masked(lines: Iterable[Line], hide: Callable[[str], str]) -> list[Line]:
    """Apply a function to each message."""
    return [line._replace(message=hide(line.message)) for line in lines]


def encode(lines: list[Line]) -> str:
    """Return JSON in which NUL, lone surrogates and what MySQL's `utf8` lacks are escaped."""
    text = json.dumps(lines, ensure_ascii=False, separators=(",", ":"))
    return text if text.isascii() else _NOT_IN_UTF8MB3.sub(_escape, text)


def in_ascii(encoded: str) -> str:
    """Return the same JSON for a database with any encoding. It may be three times as large."""
    return _NOT_IN_ASCII.sub(_escape, encoded)


def _escape(found: re.Match[str]) -> str:
    return json.dumps(found[0])[1:-1]


def decode(text: str) -> list[Line]:
    """Return the lines that `encode` was given."""
    return [Line(*values) for values in json.loads(text)]


def checksum(payload_text: str) -> int:
    """Return a number that changes when a payload is edited."""
    return zlib.crc32(payload_text.encode(errors="replace"))
