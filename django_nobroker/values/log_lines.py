"""The lines that a job logs in one run: how many are kept, and how they are stored."""

from __future__ import annotations

import json
import logging
import re
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import NamedTuple

# The bytes that are kept of the last lines, and again of all earlier ones.
HALF = 32 * 1024
# The bytes at the start of a log that are always kept.
START_SIZE = 8 * 1024
# The ranks of lines, from the least important.
_OTHER, _WARNING, _ERROR, _START = range(4)
# The bytes that a line takes in addition to its message.
OVERHEAD = 32
MAX_MESSAGE = 8000
_NOT_IN_UTF8MB3 = re.compile(r"[\ud800-\udfff\U00010000-\U0010ffff]+")
_NOT_IN_ASCII = re.compile(r"[^\x00-\x7f]+")
# grep follows each color with ESC[K, and tput's reset includes ESC(B.
_COLOR = re.compile(r"\x1b(?:\[[0-9;:]*+[mK]|\(B)")
_LAST_WORD = re.compile(r"""(?<=[\s"'])[^\s"']{1,1000}+\Z""")


class Line(NamedTuple):
    """One record. `dropped` counts the lines that are missing before it."""

    timestamp: float
    level: str
    message: str
    dropped: int = 0


class _Entry(NamedTuple):
    number: int
    line: Line
    size: int
    rank: int


class Lines:
    """Keeps the last lines, and the most important of the earlier ones. Not thread-safe.

    An earlier line can take the room of those with a lower rank. Within a rank, the oldest stay.
    """

    def __init__(self) -> None:
        self._earlier: list[list[_Entry]] = [[] for _ in range(_START + 1)]
        self._earlier_sizes = [0] * (_START + 1)
        self._last: deque[_Entry] = deque()
        self._count = self._total_size = self._last_size = 0

    def append(self, line: Line, level: int) -> None:
        """Add a line with this numeric level, and drop what no longer fits."""
        size = len(line.message.encode(errors="replace")) + OVERHEAD
        self._count += 1
        self._total_size += size
        rank = _START if self._total_size <= START_SIZE else _rank(level)
        entry = _Entry(self._count, line, size, rank)
        if self._total_size <= HALF:
            self._keep_if_room(entry)
            return
        self._last.append(entry)
        self._last_size += size
        while self._last_size > HALF and len(self._last) > 1:
            oldest = self._last.popleft()
            self._last_size -= oldest.size
            if oldest.rank != _OTHER:
                self._keep_if_room(oldest)

    def _keep_if_room(self, entry: _Entry) -> None:
        sizes = self._earlier_sizes
        if sum(sizes[entry.rank :]) + entry.size > HALF:
            return
        self._earlier[entry.rank].append(entry)
        sizes[entry.rank] += entry.size
        for rank in range(entry.rank):
            while sum(sizes) > HALF and self._earlier[rank]:
                sizes[rank] -= self._earlier[rank].pop().size

    def kept(self) -> list[Line]:
        """Return the lines in order."""
        lines, previous = [], 0
        for number, line, _, _ in sorted(chain(*self._earlier, self._last.copy())):
            dropped, previous = number - previous - 1, number
            lines.append(line._replace(dropped=dropped) if dropped else line)
        return lines


def _rank(level: int) -> int:
    if level >= logging.ERROR:
        return _ERROR
    return _WARNING if level >= logging.WARNING else _OTHER


def without_colors(message: str) -> str:
    """Remove a terminal's color codes. Between a name and its value, they would defeat masking."""
    return _COLOR.sub("", message)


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
    """Return the lines that `encode` was given, without the colors that older workers store."""
    return masked((Line(*values) for values in json.loads(text)), without_colors)


def checksum(payload_text: str) -> int:
    """Return a number that changes when a payload is edited."""
    return zlib.crc32(payload_text.encode(errors="replace"))
