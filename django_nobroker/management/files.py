"""Reads payloads from JSON Lines and CSV, as people and spreadsheets save them.

The encoding, separator, header row and number format are detected. Ambiguous input is rejected with
the line, the value and the option that resolves it.
"""

from __future__ import annotations

import codecs
import csv
import io
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, BinaryIO

from django_nobroker import payloads
from django_nobroker.exceptions import QueueError, SerializationError

MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
SEPARATORS = ",;\t|"
# Detect the separator and the header from the first N rows.
GLANCE = 50
# Longer values are identifiers, such as account or tracking numbers, and stay strings.
MOST_DIGITS = 17
# So do integers with a leading zero.
WHOLE = r"-?(?:0|[1-9]\d*)"
GROUPED = r"-?[1-9]\d{{0,2}}(?:{0}\d{{3}})+"
# Only the exponent form of spreadsheets (1E+05); 1E5 stays a string.
POWER = r"(?:E[+-]\d\d)?"
NUMBERS = {
    ".": re.compile(rf"(?:{WHOLE}|{GROUPED.format(',')})(?:\.\d+)?{POWER}\Z", re.ASCII),
    ",": re.compile(rf"(?:{WHOLE}|{GROUPED.format('[.]')})(?:,\d+)?{POWER}\Z", re.ASCII),
}
WHOLE_NUMBER = re.compile(rf"{WHOLE}\Z", re.ASCII)
OTHER = {".": ",", ",": "."}
ONE_A_LINE = (
    "Each line must hold one job: `jq -c .` writes them so, and `jq -c '.[]'` those of a list."
)


class Source:
    """A file of payloads. It is read twice: once to check all of it, then for its values."""

    def __init__(
        self,
        file: BinaryIO,
        *,
        is_csv: bool | None = None,
        encoding: str | None = None,
        decimal: str | None = None,
        is_text: bool = False,
    ) -> None:
        """`is_csv`: by extension. `decimal`: decimal separator. `is_text`: parse no numbers."""
        self._file = file
        self.encoding = encoding or _encoding(file)
        # The line number of the last payload read.
        self.line = 0
        self._sheet: Sheet | None = None
        self._open: io.TextIOWrapper | None = None
        try:
            codecs.lookup(self.encoding)
            if self._is_csv(is_csv):
                self._sheet = Sheet.seen_in(self._text(newline=""))
                self._sheet.read_columns(self._text(newline=""), decimal, is_text=is_text)
            self.count = self._counted()
        except UnicodeError:
            raise QueueError(self._undecodable()) from None
        except LookupError:
            raise QueueError(f"{self.encoding!r:.80} is no encoding that Python knows.") from None
        except csv.Error as error:
            raise QueueError(f"The file is not CSV: {error}.") from None

    def _counted(self) -> int:
        """Validate all payloads, and return their count."""
        count, first = 0, None
        for value in self:
            payloads.encode(value, f"Line {self.line}")
            first = first if count else value
            count += 1
        is_list = isinstance(first, list) and len(first) > 1
        if count == 1 and is_list and all(isinstance(item, dict) for item in first or ()):
            raise QueueError(f"The file is one list of {len(first or ())} objects. {ONE_A_LINE}")
        return count

    @property
    def notes(self) -> list[str]:
        """Warnings about how a CSV file was interpreted."""
        if self._sheet is None:
            return []
        found = [f"Left out above the header: {self._sheet.title}"] if self._sheet.title else []
        for column in self._sheet.columns:
            if column.odd and column.numbers > column.others:
                value, line = column.odd
                found.append(
                    f"The numbers in column {column.name!r:.80} are enqueued as texts, because "
                    f"line {line} has {value!r:.80}."
                )
        return found

    def __iter__(self) -> Iterator[Any]:
        if self._sheet:
            found: Any = self._sheet.payloads(self._text(newline=""))
        else:
            found = _values(self._text())
        for self.line, value in found:
            yield value

    def _is_csv(self, told: bool | None) -> bool:
        """Detect CSV: by extension if known and the file starts with no "{", else by content."""
        first = next((line.strip() for line in self._text() if line.strip()), "")
        if told is not None and not first.startswith("{"):
            return told
        if first[:1] in ("", "{", "["):
            return False
        try:
            json.loads(first)
        except ValueError:
            return True
        return False

    def _text(self, newline: str | None = None) -> io.TextIOWrapper:
        """Return the file from its beginning, as text."""
        if self._open is not None:
            # The old wrapper would close the file when garbage-collected.
            self._open.detach()
        self._file.seek(0)
        self._open = io.TextIOWrapper(self._file, encoding=self.encoding, newline=newline)
        return self._open

    def _undecodable(self) -> str:
        """Return a message for the first line that is not in the encoding."""
        if self._open is not None:
            self._open.detach()
            self._open = None
        self._file.seek(0)
        advice = "save it as UTF-8, or name its encoding with --encoding, such as cp1252"
        if "16" not in self.encoding and "32" not in self.encoding:
            for number, line in enumerate(self._file, 1):
                try:
                    line.decode(self.encoding)
                except UnicodeError:
                    return f"Line {number} of the file is not {self.encoding}: {advice}."
        return f"The file is not {self.encoding}: {advice}."


def _encoding(file: BinaryIO) -> str:
    file.seek(0)
    start = file.read(4)
    for mark, name in MARKS:
        if start.startswith(mark):
            return name
    # No BOM: assume that the file starts with ASCII, where every other byte of UTF-16 is 0.
    if start[1:2] == b"\0":
        return "utf-16-le"
    return "utf-16-be" if start[:1] == b"\0" else "utf-8"


# JSON Lines


def _values(text: io.TextIOWrapper) -> Iterator[tuple[int, Any]]:
    for number, line in enumerate(text, 1):
        if line.strip():
            yield number, _value(line, f"Line {number}")


def _value(line: str, where: str) -> Any:
    try:
        return payloads.decode(line.strip(), lambda: where)
    except SerializationError as error:
        reason = error.__context__
        if not isinstance(reason, json.JSONDecodeError):
            raise
        column = reason.colno + len(line) - len(line.lstrip())
        raise SerializationError(
            f"{where} is not JSON: {reason.msg} at column {column}. {ONE_A_LINE}"
        ) from None


# CSV


@dataclass(slots=True)
class Column:
    """A CSV column: its name and, if all values are numeric, their format."""

    name: str
    # The decimal separators with which every value parses as a number.
    signs: set[str] = field(default_factory=lambda: {*NUMBERS})
    # The first value whose meaning depends on the decimal separator, and its line.
    doubtful: tuple[str, int] | None = None
    # Counts of numeric and other values, and the first non-numeric value with its line.
    numbers: int = 0
    others: int = 0
    odd: tuple[str, int] | None = None

    @property
    def is_empty(self) -> bool:
        """Whether no row has a value."""
        return not (self.numbers or self.others)

    def see(self, value: str, line: int) -> None:
        """Take a value into account."""
        if not value:
            return
        fitting = {sign for sign, number in NUMBERS.items() if number.match(value)}
        if len(value) > MOST_DIGITS:
            fitting.clear()
        self.signs &= fitting
        if fitting or value.isdecimal():
            self.numbers += 1
        else:
            self.others += 1
            self.odd = self.odd or (value, line)
        if self.doubtful is None and not value.removeprefix("-").isdecimal():
            self.doubtful = (value, line)

    def value(self, text: str) -> Any:
        """Convert a cell to a number, a string or None."""
        if self.is_empty or not self.signs:
            return text
        if not text:
            return None
        [sign] = self.signs
        number = text.replace(OTHER[sign], "")
        return int(number) if WHOLE_NUMBER.match(number) else float(number.replace(sign, "."))


@dataclass(slots=True)
class Sheet:
    """How a CSV file is laid out."""

    separator: str
    width: int
    title: str = ""
    columns: list[Column] = field(default_factory=list)
    # The line of the header.
    header: int = 0

    @classmethod
    def seen_in(cls, text: io.TextIOWrapper) -> Sheet:
        """Pick the separator that gives the most consistent column count in the first rows."""
        lines = list(islice(text, GLANCE))
        if lines and (told := re.match(r"sep=(.)\s*\Z", lines[0], re.IGNORECASE)):
            return cls(told[1], _width(lines[1:], told[1])[1])
        found = [(_width(lines, separator), separator) for separator in SEPARATORS]
        (_, width), separator = max(found, key=lambda each: each[0])
        return cls(separator, width)

    def read_columns(self, text: io.TextIOWrapper, decimal: str | None, *, is_text: bool) -> None:
        """Read the header, then scan all values to detect the number formats."""
        rows = self._rows(text)
        for line, cells in rows:
            filled = [cell for cell in cells if cell]
            if len(cells) == self.width and (len(filled) > 1 or self.width == 1):
                self._read_header(line, cells)
                break
            self.title = self.title or " ".join(filled)
        else:
            raise QueueError("The file has no header: its first row must name the columns.")
        for line, cells in rows:
            for column, cell in zip(self.columns, self._checked(line, cells), strict=True):
                column.see(cell, line)
        for column in self.columns:
            if not column.name and not column.is_empty:
                raise QueueError(f"Line {self.header}: a column with values has no name.")
            if is_text:
                column.signs.clear()
                column.odd = None
        self._decide(decimal)

    def _read_header(self, line: int, cells: Sequence[str]) -> None:
        self.header = line
        self.columns = [Column(name) for name in cells]
        for name, count in Counter(filter(None, cells)).items():
            if count > 1:
                raise QueueError(f"Line {line}: {count} columns are called {name!r:.80}.")
            if any(number.match(name) for number in NUMBERS.values()):
                raise QueueError(
                    f"Line {line} should name the columns, and has {name!r:.80}: add a header."
                )

    def _decide(self, decimal: str | None) -> None:
        """Pick each numeric column's decimal separator: `decimal`, its own, or the file's."""
        numbers = [column for column in self.columns if column.signs and not column.is_empty]
        told = {sign for column in numbers if len(column.signs) == 1 for sign in column.signs}
        if self.separator == "," and not told:
            # Locales with a decimal comma separate cells with semicolons.
            told = {"."}
        for column in numbers:
            if decimal:
                column.signs &= {decimal}
            elif len(column.signs) > 1 and column.doubtful is None:
                column.signs = {"."}
            elif len(column.signs) > 1 and len(told) == 1:
                column.signs = told
            elif len(column.signs) > 1 and column.doubtful:
                value, line = column.doubtful
                raise QueueError(
                    f"Line {line}, column {column.name!r:.80}: {value} may be a thousand or a "
                    "fraction. Add --decimal with the sign before fractions, . or ,"
                )

    def payloads(self, text: io.TextIOWrapper) -> Iterator[tuple[int, dict[str, Any]]]:
        """Return a dictionary for each row under the header, with its line."""
        for line, cells in self._rows(text):
            if line > self.header:
                row = zip(self.columns, self._checked(line, cells), strict=True)
                yield line, {c.name: c.value(cell) for c, cell in row if c.name}

    def _rows(self, text: io.TextIOWrapper) -> Iterator[tuple[int, list[str]]]:
        """Return the rows that are not empty, each with the line on which it ends."""
        csv.field_size_limit(payloads.MAX_BYTES)
        reader = csv.reader(text, delimiter=self.separator, strict=True, skipinitialspace=True)
        while True:
            begin = reader.line_num + 1
            try:
                cells = [cell.strip() for cell in next(reader)]
            except StopIteration:
                return
            except csv.Error as error:
                raise QueueError(f"Line {begin} is not CSV: {error}.") from None
            if any(cells) and not (begin == 1 and cells[0].lower().startswith("sep=")):
                yield reader.line_num, cells

    def _checked(self, line: int, cells: list[str]) -> list[str]:
        if len(cells) != len(self.columns):
            raise QueueError(
                f"Line {line} has {len(cells)} values, and the header, on line {self.header}, "
                f"{len(self.columns)} columns."
            )
        return cells


def _width(lines: Sequence[str], separator: str) -> tuple[int, int]:
    """Return (row count, width) for the most common row width above 1."""
    widths = Counter(len(cells) for cells in csv.reader(lines, delimiter=separator) if any(cells))
    return max(((count, width) for width, count in widths.items() if width > 1), default=(0, 1))
