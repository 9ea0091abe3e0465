"""Decodes a file into lines and into JSON values, as often as needed."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from itertools import takewhile
from json import JSONDecodeError, JSONDecoder, detect_encoding
from typing import IO, Any

from django_nobroker.exceptions import QueueError
from django_nobroker.values.payloads import MAX_BYTES

NOT_BLANK = re.compile(r"\S")
# The characters of a JSON document, which takes about ten times as many bytes of memory.
MAX_DOCUMENT = 64 * 2**20


class WrittenFloat(float):
    """A JSON number with a fraction or an exponent, which remembers its digits."""

    def __init__(self, digits: str) -> None:
        self.digits = digits


class Text:
    """The lines of a seekable file, with their line endings. Each iteration starts over."""

    def __init__(
        self, file: IO[bytes], encoding: str | None, *, keeps_digits: bool = False
    ) -> None:
        self._decoder = JSONDecoder(parse_float=WrittenFloat if keeps_digits else None)
        file.seek(0)
        encoding = encoding or detect_encoding(file.read(4))
        try:
            self._text = io.TextIOWrapper(file, encoding=encoding, newline="")
        except LookupError:
            raise QueueError(f"Unknown encoding {encoding!r:.80}.") from None
        # Grows by about the size of each value that is read.
        self.characters = 0

    def __iter__(self) -> Iterator[str]:
        for number, line in enumerate(self.pieces(), 1):
            if len(line.rstrip("\r\n")) > MAX_BYTES:
                raise too_long(number)
            yield line

    def pieces(self) -> Iterator[str]:
        """Yield the lines, and a line that is longer than any payload in several pieces."""
        self._text.seek(0)
        number = 1
        try:
            # Room for a line ending, and for one character too many.
            while piece := self._text.readline(MAX_BYTES + 3):
                # Workbooks and archives have a NUL among their first bytes.
                if number == 1 and "\0" in piece[:16]:
                    raise UnicodeError
                self.characters += len(piece)
                yield piece.removeprefix("\ufeff") if number == 1 else piece
                number += 1
        except UnicodeError as error:
            if isinstance(error, UnicodeDecodeError):
                number += error.object.count(b"\n", 0, error.start)
            raise QueueError(
                f"Line {number} is not {self._text.encoding} text. Pass the file's encoding, such "
                "as --encoding cp1252. Unpack an archive first, and save a workbook as CSV."
            ) from None

    def json_lines(self) -> Iterator[tuple[str, Any]]:
        """Yield the place and the value of each line that isn't blank."""
        for number, line in enumerate(self, 1):
            try:
                if line.strip():
                    yield f"Line {number}", self._decoder.decode(line.rstrip())
            except (ValueError, RecursionError) as error:
                raise _not_json(number, error) from None

    def json_items(self) -> Iterator[tuple[str, Any]]:
        """Yield the place and the value of each item of a list, or else of each top-level value."""
        start = self.characters
        pieces = takewhile(lambda _: self.characters - start <= MAX_DOCUMENT, self.pieces())
        text = "".join(pieces).rstrip()
        if self.characters - start > MAX_DOCUMENT:
            raise QueueError(
                f"A JSON list or document may have at most {MAX_DOCUMENT:,} characters. Save it as "
                "JSON Lines, with one job on each line, and pass --format jsonl."
            )
        values = []
        end = 0
        while found := NOT_BLANK.search(text, end):
            try:
                value, end = self._decoder.raw_decode(text, found.start())
            except (ValueError, RecursionError) as error:
                raise _not_json(getattr(error, "lineno", 1), error) from None
            values.append(value)
        if values and isinstance(values[0], list):
            if len(values) > 1:
                raise QueueError("More JSON follows the list. Join them, or pass --format jsonl.")
            [values] = values
        for number, value in enumerate(values, 1):
            self.characters += len(str(value))
            yield f"Item {number}", value


def _not_json(line: int, error: Exception) -> QueueError:
    reason = f"{error.msg} at column {error.colno}" if type(error) is JSONDecodeError else error
    return QueueError(f"Line {line} is not valid JSON: {reason}.")


def too_long(line: int) -> QueueError:
    """Return the error for a line or row that cannot fit into a payload."""
    return QueueError(f"Line {line} exceeds the payload limit of {MAX_BYTES:,} bytes. Shorten it.")
