"""Finds the separator and the header of a CSV file, and turns each row into a dictionary.

Every non-empty row is the header, a payload, or a title or total that is reported as skipped.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, dropwhile, islice, pairwise
from typing import Any, NamedTuple

from django_nobroker.exceptions import QueueError
from django_nobroker.values.payloads import MAX_BYTES

from .columns import Cell, Column, Wanted, choose_formats
from .headers import HeaderKind, is_typed, judge
from .text import Text, too_long
from .totals import Kind, Totals
from .vocabulary import is_common, is_rarely_a_value

SEPARATORS = ",;\t|"
# For a file with one column: a lone surrogate never occurs in decoded text.
NO_SEPARATOR = "\ud800"
# Excel's way to declare the separator, on the first line.
DECLARATION = re.compile(r'"?sep=([^"\r\n])"?[,;\s]*', re.IGNORECASE)
# The layout is detected from the first N rows, and the first N characters of their cells.
SAMPLE = 100
# The same limit as Excel's.
MAX_COLUMNS = 16_384
# Only the first N skipped totals are listed.
MAX_NOTES = 5


@dataclass(frozen=True, slots=True)
class CsvOptions:
    """The command-line options that override detection."""

    separator: str | None = None
    # The line of the header. Without it, `columns` means that there is no header.
    header: int | None = None
    columns: Sequence[str] | None = None
    decimal: str | None = None
    # Parse no numbers at all, or none in these columns.
    is_text: bool = False
    text_columns: Sequence[str] = ()
    # "skip" or "keep" every row that may be a total.
    totals: str | None = None
    # Names that the header is likely to have, such as the parameters of a task.
    expected: Sequence[str] = ()
    # What a task's annotations ask for, by column.
    wanted: Mapping[str, Wanted] = field(default_factory=dict)

    def column(self, name: str) -> Column:
        """Return a new column. The options for text override an annotation."""
        if self.is_text or name in self.text_columns:
            return Column(name, Wanted(str), is_declared_text=True)
        return Column(name, self.wanted.get(name, Wanted()))

    @property
    def has_layout(self) -> bool:
        """Whether the options imply that the file is CSV."""
        return (self.separator, self.header, self.columns) != (None, None, None)


class Row(NamedTuple):
    """A non-empty row, and the line on which it starts."""

    line: int
    cells: list[str]

    @property
    def filled(self) -> list[str]:
        """The cells that have a value."""
        return [cell for cell in self.cells if cell]

    def __str__(self) -> str:
        return f"{', '.join(map(repr, self.filled)):.120}"


class Sheet:
    """A CSV file. The constructor reads all of it to find the type of each column."""

    def __init__(self, text: Text, options: CsvOptions) -> None:
        self._text, self._options = text, options
        self.notes: list[str] = []
        self._separator = options.separator or self._detect_separator()
        self._header = self._read_header()
        names = [name.strip() for name in options.columns or self._header.cells]
        for name, count in Counter(filter(None, names)).items():
            if count > 1:
                raise self._bad_names(f"{count} columns are named {name!r:.80}")
        for name in options.text_columns:
            if name not in names:
                raise QueueError(f"--text-column: {name!r:.80} is not one of {Row(0, names)}.")
        self.columns = [options.column(name) for name in names]
        self.has_extra_cell = _end_in_separator(self._below_header(), len(names))
        self._totals = self._find_totals() if options.totals != "keep" else set()
        self._detect_types()

    def payloads(self) -> Iterator[tuple[int, dict[str, Any]]]:
        """Yield the line and the payload of each row below the header."""
        for line, cells in self._data():
            pairs = zip(self.columns, cells, strict=True)
            yield line, {column.name: column.value(cell) for column, cell in pairs if column.name}

    @property
    def advice_on_names(self) -> str:
        """The next step if the columns' names are not those that are expected."""
        if self._options.columns:
            return "Check the names in --columns."
        return f"To rename the columns, pass --header {self._header.line} and --columns."

    def _detect_separator(self) -> str:
        """Return the separator that splits the largest share of rows into equal widths."""
        if declared := DECLARATION.fullmatch(next(iter(self._text), "")):
            return declared[1]
        samples = {separator: self._sample(separator) for separator in SEPARATORS}
        shares = {separator: _usual_width(rows)[1] for separator, rows in samples.items()}
        best, second, *_ = sorted(SEPARATORS, key=lambda separator: -shares[separator])
        if shares[best] == shares[second] > 0:
            # Commas are common inside values, so they yield to a separator with more columns.
            if best == "," and _usual_width(samples[second]) > _usual_width(samples[best]):
                return second
            raise QueueError(
                f"Line {samples[best][0].line}: the columns may be separated by {best!r} or by "
                f"{second!r}. Choose with --separator, or pass --separator none for one column."
            )
        return NO_SEPARATOR if samples[best] and not shares[best] else best

    def _sample(self, separator: str) -> list[Row]:
        first = self._options.header or 0
        rows = dropwhile(lambda row: row.line < first, _rows(self._text, separator))
        sample: list[Row] = []
        # Quotes look malformed with the wrong separator. Real errors are raised by the full read.
        with suppress(QueueError):
            for line, cells in islice(rows, SAMPLE):
                sample.append(Row(line, [cell.strip()[:SAMPLE] for cell in cells]))
        return sample

    def _read_header(self) -> Row:
        line = self._options.header
        if line is None and self._options.columns:
            return Row(0, [])
        if line is None:
            line = self._detect_header()
        for row in _rows(self._text, self._separator):
            if row.line == line:
                return row
        raise QueueError(f"The file has no header on line {line}.")

    def _detect_header(self) -> int:
        # A malformed row would cut the sample short, so report it first.
        for _ in islice(_rows(self._text, self._separator), SAMPLE):
            pass
        rows = self._sample(self._separator)
        if not rows:
            raise QueueError("The file is empty, so it has no header.")
        width = _usual_width(rows)[0]
        full = [row for row in rows if len(row.cells) == width]
        header = next((row for row in full if len(row.filled) > 1), full[0])
        above = [row for row in rows if row.line < header.line]
        below = [row for row in full if row.line > header.line and row.cells != header.cells]
        kind = judge(header.cells, [row.cells for row in below], self._options.expected)
        if above and not _is_title(above, header, below, kind):
            if kind is not HeaderKind.HEADER and self._is_short_header(rows[0], rows[1:]):
                return rows[0].line
            raise _either_is_header(above[0], header)
        if wider := _wider_header(header, below):
            raise _either_is_header(header, wider)
        if kind is HeaderKind.DATA:
            raise QueueError(
                f"Line {header.line} ({header}) may be data rather than a header. Pass --header "
                f"{header.line} if it names the columns. Otherwise name them with --columns."
            )
        self.notes += [f"Skipped line {row.line}, above the header: {row}." for row in above]
        if kind is HeaderKind.PLAUSIBLE:
            self.notes.append(
                f"Line {header.line} is read as the header: {header}. For a file without a header, "
                "pass --columns."
            )
        return header.line

    def _is_short_header(self, first: Row, below: Sequence[Row]) -> bool:
        """Return whether a row is clearly the header, and only those below end in a separator."""
        # In a single column, that character may be part of each value.
        if len(first.cells) == 1 or not _end_in_separator(below, len(first.cells)):
            return False
        values = [row.cells[:-1] for row in below]
        return judge(first.cells, values, self._options.expected) is HeaderKind.HEADER

    def _find_totals(self) -> set[int]:
        """Return the lines that sum up other rows."""
        totals, skipped = Totals([column.name for column in self.columns]), set[int]()
        for row, following in pairwise(chain(self._body(), [Row(0, [])])):
            kind = totals.classify(row.cells, is_last=not following.cells)
            if kind is Kind.DATA:
                continue
            if kind is Kind.TOTAL or self._options.totals == "skip":
                skipped.add(row.line)
                if len(skipped) <= MAX_NOTES:
                    self.notes.append(
                        f"Skipped line {row.line}, a total: {row}. Override with --totals keep."
                    )
            elif kind is Kind.LABELED:
                self.notes.append(
                    f"Line {row.line} ({row}) is read as a job. For a total, pass --totals skip."
                )
            else:
                raise QueueError(
                    f"Line {row.line} ({row}) may be a total rather than a job. Pass --totals skip "
                    "or --totals keep."
                )
        if len(skipped) > MAX_NOTES:
            self.notes.append(f"Skipped {len(skipped):,} totals in all.")
        return skipped

    def _data(self) -> Iterator[Row]:
        return (row for row in self._body() if row.line not in self._totals)

    def _detect_types(self) -> None:
        for line, cells in self._data():
            for column, cell in zip(self.columns, cells, strict=True):
                column.add(Cell(line, cell.strip()))
        for number, column in enumerate(self.columns, 1):
            if not column.name and not column.is_empty:
                self._skip_row_numbers(number, column)
        choose_formats(self.columns, self._separator, self._options.decimal)
        self.notes += [note for column in self.columns for note in column.notes()]

    def _skip_row_numbers(self, number: int, unnamed: Column) -> None:
        """Accept the column that pandas and R write first. Refuse any other without a name."""
        if number > 1 or not unnamed.decimals or unnamed.non_integer:
            raise self._bad_names(f"column {number} has values but no name")
        self.notes.append(
            "Skipped column 1, which has no name and seems to hold row numbers. To keep it, name "
            "all columns with --header and --columns."
        )

    def _below_header(self) -> Iterator[Row]:
        return (row for row in _rows(self._text, self._separator) if row.line > self._header.line)

    def _body(self) -> Iterator[Row]:
        names = [column.name for column in self.columns]
        for row in self._below_header():
            if self.has_extra_cell:
                row.cells.pop()
            if len(row.cells) != len(names):
                raise QueueError(
                    f"Line {row.line} has {len(row.cells)} values instead of {len(names)}. Correct "
                    "the line, or set the layout with --separator, --header or --columns."
                )
            if row.cells == names and self._options.header is None:
                raise QueueError(
                    f"Line {row.line} repeats the column names. Remove it, or pass --header "
                    f"{self._header.line or row.line} to enqueue every row below that line."
                )
            yield row

    def _bad_names(self, problem: str) -> QueueError:
        if self._options.columns:
            return QueueError(f"--columns: {problem}.")
        line = self._header.line
        return QueueError(
            f"Line {line}: {problem}. Rename the columns with --header {line} and --columns."
        )


def _either_is_header(narrow: Row, wide: Row) -> QueueError:
    return QueueError(
        f"Line {narrow.line} ({narrow}) has fewer values than line {wide.line} ({wide}), so either "
        f"may be the header. Pass --header {wide.line} to skip a title, --header {narrow.line} "
        f"with --columns to name all {len(wide.cells)} columns, or --separator none if there is "
        "only one column."
    )


def _wider_header(first: Row, below: Sequence[Row]) -> Row | None:
    """Return the first row that is wider than a presumed header, if an empty line sets it apart."""
    for before, row, after in zip([first, *below], below, below[1:], strict=False):
        if len(row.filled) > len(first.filled):
            return row if row.line - before.line > after.line - row.line else None
    return None


def _is_title(above: Sequence[Row], header: Row, below: Sequence[Row], kind: HeaderKind) -> bool:
    """Return whether the rows above a presumed header are clearly not part of the table."""
    if not below:
        return False
    is_set_apart = header.line - above[-1].line > below[0].line - header.line
    if all(len(row.filled) == 1 for row in above):
        # A single word may instead name the only column, which has commas in its values.
        title = above[0].filled[0]
        is_phrase = kind is HeaderKind.PLAUSIBLE and (is_typed(title) or len(title.split()) > 2)
        is_name = title.isidentifier() or is_common(title)
        is_clear = (kind is HeaderKind.HEADER or is_phrase) and not is_name
        return is_set_apart or is_clear or is_rarely_a_value(header.filled[0])
    if kind is not HeaderKind.HEADER:
        return False
    # Several plain words may be a header that lacks a column.
    return is_set_apart or all(
        len(row.filled) == 1 or any(map(is_typed, row.cells)) for row in above
    )


def _end_in_separator(rows: Iterable[Row], width: int) -> bool:
    """Return whether every row has exactly one cell more than `width`, and that cell is empty."""
    return all(row.cells[width:] == [""] for row in rows)


def _usual_width(rows: Sequence[Row]) -> tuple[int, float]:
    """Return the most common width above 1, and the share of rows that have it."""
    widths = Counter(len(row.cells) for row in rows if len(row.cells) > 1)
    count, width = max(((count, width) for width, count in widths.items()), default=(0, 1))
    # One more, so that a sample that was cut short does not win.
    return width, count / (len(rows) + 1)


def _rows(text: Text, separator: str) -> Iterator[Row]:
    """Yield the non-empty rows. Spaces around a value are removed unless they are quoted."""
    start, raw = 1, io.StringIO(newline="")

    def lines() -> Iterator[str]:
        for line in text:
            # Quoted values can continue a row over any number of lines.
            if raw.tell() > MAX_BYTES:
                raise too_long(start)
            raw.write(line)
            yield line

    csv.field_size_limit(MAX_BYTES)
    reader = csv.reader(lines(), delimiter=separator, strict=True, skipinitialspace=True)
    try:
        for cells in reader:
            if len(cells) > MAX_COLUMNS:
                raise QueueError(f"Line {start} has more than {MAX_COLUMNS:,} columns.")
            source = raw.getvalue()
            if any(map(str.strip, cells)) and not (start == 1 and DECLARATION.fullmatch(source)):
                yield Row(start, [_trimmed(cell, source) for cell in cells])
            start, raw = reader.line_num + 1, io.StringIO(newline="")
    except csv.Error as error:
        reason = str(error).replace(f"'{NO_SEPARATOR}'", "end of line")
        raise QueueError(
            f"Line {start} is not valid CSV ({reason}). Check its quotes, or pass --separator."
        ) from None


def _trimmed(cell: str, source: str) -> str:
    stripped = cell.strip()
    is_quoted = stripped != cell and '"' + cell.replace('"', '""') + '"' in source
    return cell if is_quoted else stripped
