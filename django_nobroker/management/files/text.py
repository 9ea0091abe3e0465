"""Decodes a file into lines, without ever holding more than one payload's worth in memory."""

from __future__ import annotations

import codecs
import io
from collections.abc import Iterator
from typing import BinaryIO

from django_nobroker.exceptions import QueueError
from django_nobroker.values.payloads import MAX_BYTES

CHUNK = 64 * 1024
BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
OTHER_FORMATS = {
    b"PK\x03\x04": "a spreadsheet (.xlsx, .ods) or a ZIP archive. Open it and save as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook. Open it and save as CSV",
    b"<?xml": "an XML document. Open it and save as CSV",
    b"%PDF-": "a PDF document. Export the data as CSV",
    b"PAR1\x15": "a Parquet file. Export the data as CSV",
    b"SQLite format 3\0": "a SQLite database. Export the data as CSV",
    b"\x1f\x8b": "compressed with gzip. Decompress it first",
}


class Text:
    """The lines of a seekable file, with their line endings. Each iteration starts over."""

    def __init__(self, file: BinaryIO, encoding: str | None) -> None:
        file.seek(0)
        start = file.read(16)
        for signature, description in OTHER_FORMATS.items():
            if start.startswith(signature):
                raise QueueError(f"The file is {description}.")
        self._file = file
        # The characters read so far, in all iterations.
        self.characters = 0
        self._encoding = encoding or _detect_encoding(start)
        try:
            self._text = io.TextIOWrapper(file, encoding=self._encoding, newline="")
        except LookupError:
            raise QueueError(f"Unknown encoding {encoding!r:.80}.") from None

    def __iter__(self) -> Iterator[str]:
        self._text.seek(0)
        try:
            # Room for a line ending, and for one character too many.
            for number, line in enumerate(iter(lambda: self._text.readline(MAX_BYTES + 3), ""), 1):
                if len(line.rstrip("\r\n")) > MAX_BYTES:
                    raise too_long(number)
                self.characters += len(line)
                yield line.removeprefix("\ufeff") if number == 1 else line
        except UnicodeError:
            raise QueueError(
                f"Line {self._undecodable_line()} is not valid {self._encoding}. Save the file as "
                "UTF-8, or pass its encoding, such as --encoding cp1252."
            ) from None

    def _undecodable_line(self) -> int:
        self._file.seek(0)
        decoder, number = codecs.getincrementaldecoder(self._encoding)(), 1
        while chunk := self._file.readline(CHUNK):
            try:
                number += decoder.decode(chunk).count("\n")
            except UnicodeError:
                break
        return number


def copy(source: BinaryIO, target: BinaryIO) -> None:
    """Copy a stream, but refuse an endless line before it fills the disk."""
    number, length = 1, 0
    while chunk := source.read(CHUNK):
        number += chunk.count(b"\n")
        length = 0 if b"\n" in chunk or b"\r" in chunk else length + len(chunk)
        # A character takes up to four bytes.
        if length > 4 * MAX_BYTES:
            raise too_long(number)
        target.write(chunk)


def too_long(line: int) -> QueueError:
    """Return the error for a line or row that cannot fit into a payload."""
    return QueueError(
        f"Line {line} exceeds the payload limit of {MAX_BYTES:,} bytes. Put one job on each line, "
        "and keep large data in a file or a model."
    )


def _detect_encoding(start: bytes) -> str:
    for mark, name in BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return name
    # No BOM: assume that the file starts with ASCII, where every other byte of UTF-16 is 0.
    if start[1:2] == b"\0":
        return "utf-16-le"
    return "utf-16-be" if start[:1] == b"\0" else "utf-8"
