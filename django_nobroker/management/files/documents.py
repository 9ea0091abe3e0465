"""Reads JSON: one value on each line, or values that span lines, such as an indented list."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from django_nobroker.exceptions import SerializationError
from django_nobroker.values import payloads

from .text import CHUNK, Text, too_long

NOT_BLANK = re.compile(r"[^ \t\r\n]")
# Indentation can make a value several times longer than the payload that is stored.
MAX_LENGTH = 4 * payloads.MAX_BYTES


def is_incomplete(line: str) -> bool:
    """Return whether a line starts a JSON value that continues on the next line."""
    try:
        json.loads(line)
    except json.JSONDecodeError as error:
        return error.pos == len(line)
    except (ValueError, RecursionError):
        pass
    return False


def read_lines(text: Text) -> Iterator[tuple[int, Any]]:
    """Yield the number and the value of each line of a JSON Lines file."""
    for number, line in enumerate(text, 1):
        if line.strip():
            yield number, _decode(line, f"Line {number}")


def read_document(text: Text) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each item of a list, or else of each top-level value."""
    reader = _Reader(text)
    if not reader.skip("["):
        while reader.peek():
            yield reader.value()
        return
    if not reader.skip("]"):
        yield reader.value()
        while reader.skip(","):
            yield reader.value()
        if not reader.skip("]"):
            raise reader.error("Expecting ',' or ']'")
    if reader.peek():
        raise SerializationError(
            f"Line {reader.line} follows the end of the list of jobs. Put all jobs in one list, or "
            "put one job on each line with `jq -c .` and pass --format jsonl."
        )


class _Reader:
    """Decodes one value at a time, so that a long list is never in memory."""

    def __init__(self, text: Text) -> None:
        self._lines = iter(text)
        # Whole lines only, so a value can be cut off only between two tokens.
        self._buffer = ""
        self._position = 0
        self.line = 1

    def peek(self) -> str:
        """Move to the next character that is not blank and return it, or "" at the end."""
        while not (found := NOT_BLANK.search(self._buffer, self._position)):
            self._advance(len(self._buffer))
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def skip(self, character: str) -> bool:
        """Move past this character if it comes next."""
        if is_next := self.peek() == character:
            self._position += 1
        return is_next

    def value(self) -> tuple[int, Any]:
        """Return the next value and the line on which it starts."""
        self.peek()
        line, end = self.line, self._end_of_value()
        value = payloads.decode(self._buffer[self._position : end], lambda: f"Line {line}")
        self._advance(end)
        return line, value

    def error(self, reason: str) -> SerializationError:
        """Return the error for the current position."""
        if self._position == len(self._buffer):
            return SerializationError(f"Line {self.line - 1} ends the file, but not its JSON.")
        column = self._position - self._buffer.rfind("\n", 0, self._position)
        return SerializationError(
            f"Line {self.line} is not valid JSON: {reason} at column {column}."
        )

    def _end_of_value(self) -> int:
        while True:
            try:
                return json.JSONDecoder().raw_decode(self._buffer, self._position)[1]
            except json.JSONDecodeError as error:
                if len(self._buffer) - self._position > MAX_LENGTH:
                    raise too_long(self.line) from None
                if error.pos < len(self._buffer) or not self._read_more():
                    self._advance(error.pos)
                    raise self.error(error.msg) from None
            except (ValueError, RecursionError) as error:
                raise SerializationError(f"Line {self.line} is not valid JSON: {error}.") from None

    def _advance(self, position: int) -> None:
        self.line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        """Drop the lines before the current one, and at least double the rest."""
        start = self._buffer.rfind("\n", 0, self._position) + 1
        wanted = max(CHUNK, len(self._buffer) - start)
        lines = []
        for line in self._lines:
            lines.append(line.rstrip("\r\n") + "\n")
            if (wanted := wanted - len(line)) <= 0:
                break
        if lines:
            self._buffer = "".join([self._buffer[start:], *lines])
            self._position -= start
        return bool(lines)


def _decode(line: str, where: str) -> Any:
    try:
        return payloads.decode(line.strip(), lambda: where)
    except SerializationError as error:
        reason = error.__context__
        if not isinstance(reason, json.JSONDecodeError):
            raise
        column = reason.colno + len(line) - len(line.lstrip())
        raise SerializationError(
            f"{where} is not valid JSON: {reason.msg} at column {column}."
        ) from None
