"""Reads payloads from JSON, JSON Lines and CSV files, as people and spreadsheets save them.

An ambiguous file is refused with the line, the cause and the option that decides. `text` decodes
the file and `documents` parses JSON. For CSV, `sheet` splits the rows, `headers` recognizes column
names, `totals` recognizes sums, and `columns` parses numbers. They consult `vocabulary` where the
values do not decide. `annotations` reads the types that a task asks for.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, BinaryIO

from django_nobroker.exceptions import QueueError
from django_nobroker.values import payloads

from . import documents
from .sheet import CsvOptions, Sheet
from .text import Text

# The most rows, and about the most text, that are in memory at a time.
CHUNK = 500
CHUNK_CHARACTERS = 2**21
FORMATS = ("csv", "json", "jsonl")
EXTENSIONS = {".csv": "csv", ".tsv": "csv", ".json": "json", ".jsonl": "jsonl", ".ndjson": "jsonl"}


class Source:
    """An iterable of payloads. The constructor validates the whole file."""

    def __init__(
        self,
        file: BinaryIO,
        *,
        extension: str = "",
        file_format: str | None = None,
        encoding: str | None = None,
        **csv_options: Any,
    ) -> None:
        """Without `file_format`, it is detected. For the other options, see `CsvOptions`."""
        self._text = Text(file, encoding)
        # Warnings about how the file was interpreted.
        self.notes: list[str] = []
        options = CsvOptions(**csv_options)
        self._format = file_format or (
            "csv" if options.has_layout else self._detect_format(EXTENSIONS.get(extension.lower()))
        )
        self.sheet = Sheet(self._text, options) if self._format == "csv" else None
        self.notes += self.sheet.notes if self.sheet else []
        # The line number of the last payload read.
        self.line = 0
        self.count = self._validate(is_detected=file_format is None)

    def __iter__(self) -> Iterator[Any]:
        read = documents.read_document if self._format == "json" else documents.read_lines
        rows = self.sheet.payloads() if self.sheet else read(self._text)
        for self.line, value in rows:
            yield value

    def batches(self, values: Iterable[Any]) -> Iterator[list[Any]]:
        """Group values that are being read from this file, so that each group is small."""
        batch, start = [], self._text.characters
        for value in values:
            batch.append(value)
            if len(batch) == CHUNK or self._text.characters - start >= CHUNK_CHARACTERS:
                yield batch
                batch, start = [], self._text.characters
        if batch:
            yield batch

    def _validate(self, *, is_detected: bool) -> int:
        """Check that all payloads can be stored, and return their count."""
        count, value = 0, None
        for value in self:
            payloads.encode(value, f"Line {self.line}")
            count += 1
        if count == 1 and is_detected and (note := self._note_on_only_job(value)):
            self.notes.append(note)
        return count

    def _note_on_only_job(self, value: Any) -> str | None:
        if isinstance(value, list) and self._format == "jsonl":
            return "The list is read as one job. Pass --format json for a job for each item."
        if isinstance(value, dict) and self._format == "json":
            for key in (key for key, item in value.items() if _is_list_of_objects(item)):
                return f"The file is read as one job, including the list {key!r:.80}."
        return None

    def _detect_format(self, by_extension: str | None) -> str:
        lines = ((number, line.strip()) for number, line in enumerate(self._text, 1))
        (number, first), *rest = [*islice((pair for pair in lines if pair[1]), 2)] or [(1, "")]
        if by_extension == "csv" and not first.startswith("{"):
            return "csv"
        if first.startswith(("{", "[")) and documents.is_incomplete(first):
            return "json"
        try:
            value = json.loads(first)
        except (ValueError, RecursionError):
            return "jsonl" if by_extension or first[:1] in ("", "{", "[") else "csv"
        if rest or not _is_list_of_objects(value):
            return "jsonl"
        if by_extension == "jsonl":
            raise QueueError(
                f"Line {number} is a single list of {len(value)} objects. Pass --format json for "
                "a job for each object, or --format jsonl for one job."
            )
        return "json"


def _is_list_of_objects(value: Any) -> bool:
    return isinstance(value, list) and len(value) > 1 and all(type(one) is dict for one in value)
