"""Reads payloads from JSON Lines and CSV files, as people and spreadsheets save them.

An ambiguous file is refused with the line, the cause and the option that decides. `text` decodes
the file, `sheet` splits it into rows, `headers` recognizes column names, and `columns` parses
numbers. Both consult `vocabulary` where the values do not decide.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, BinaryIO

from django_nobroker.exceptions import QueueError, SerializationError
from django_nobroker.values import payloads

from .sheet import CsvOptions, Sheet
from .text import Text

ONE_PER_LINE = "Put one job on each line: use `jq -c .`, or `jq -c '.[]'` for a list."


class Source:
    """An iterable of payloads. The constructor validates the whole file."""

    def __init__(
        self,
        file: BinaryIO,
        *,
        is_csv: bool | None = None,
        encoding: str | None = None,
        **csv_options: Any,
    ) -> None:
        """`is_csv` is what the file's extension suggests. For the rest, see `CsvOptions`."""
        self._text = Text(file, encoding)
        options = CsvOptions(**csv_options)
        is_csv = options.has_layout or self._is_csv(is_csv)
        self.sheet = Sheet(self._text, options) if is_csv else None
        # Warnings about how the file was interpreted.
        self.notes = self.sheet.notes if self.sheet else []
        # The line number of the last payload read.
        self.line = 0
        self.count = self._validate()

    def __iter__(self) -> Iterator[Any]:
        rows = self.sheet.payloads() if self.sheet else self._json_lines()
        for self.line, value in rows:
            yield value

    def _validate(self) -> int:
        """Check that all payloads can be stored, and return their count."""
        count, value = 0, None
        for value in self:
            payloads.encode(value, f"Line {self.line}")
            count += 1
        items = value if count == 1 and isinstance(value, list) else []
        if len(items) > 1 and all(isinstance(item, dict) for item in items):
            raise QueueError(
                f"The file contains a single list of {len(items)} objects. {ONE_PER_LINE}"
            )
        return count

    def _is_csv(self, by_extension: bool | None) -> bool:
        first = next(filter(None, map(str.strip, self._text)), "")
        if by_extension is not None and not first.startswith("{"):
            return by_extension
        if first[:1] in ("", "{", "["):
            return False
        try:
            json.loads(first)
        except ValueError:
            return True
        return False

    def _json_lines(self) -> Iterator[tuple[int, Any]]:
        for number, line in enumerate(self._text, 1):
            if line.strip():
                yield number, _decode(line, f"Line {number}")


def _decode(line: str, where: str) -> Any:
    try:
        return payloads.decode(line.strip(), lambda: where)
    except SerializationError as error:
        reason = error.__context__
        if not isinstance(reason, json.JSONDecodeError):
            raise
        column = reason.colno + len(line) - len(line.lstrip())
        raise SerializationError(
            f"{where} is not valid JSON: {reason.msg} at column {column}. {ONE_PER_LINE}"
        ) from None
