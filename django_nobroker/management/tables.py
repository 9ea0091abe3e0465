"""Lays out text tables. Long cells are shortened to fit the terminal, so no column is cut off."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from datetime import datetime

from django.utils import timezone

GAP = "  "
# Columns are not made narrower than this; on a very narrow terminal, lines wrap instead.
MIN_WIDTH = 6
_NUMBER = re.compile(r"[\d,/]*")
_TIME = re.compile(r"(\d{4}-\d\d-\d\d [\d:]+)?")
_FIGURES = re.compile(r"[\d,/:-]*")
_DOTTED_PATH = re.compile(r"\w+(\.\w+)+")


def layout(rows: Sequence[Sequence[str]], max_width: int | None = None) -> list[str]:
    """Return the lines of a table whose first row is the header."""
    columns = list(zip(*rows, strict=True))
    if max_width is not None:
        columns = _fitted(columns, max_width)
    return [GAP.join(row).rstrip() for row in zip(*map(_padded, columns), strict=True)]


def _fitted(columns: list[tuple[str, ...]], max_width: int) -> list[tuple[str, ...]]:
    """If space is short, omit empty columns, abbreviate times, and narrow the widest columns."""
    if sum(_column_width(column) + len(GAP) for column in columns) - len(GAP) <= max_width:
        return columns
    columns = [_with_short_times(column) for column in columns if any(column[1:])]
    widths, least = list(map(_column_width, columns)), list(map(_min_width, columns))
    for _ in range(sum(widths) + len(GAP) * (len(widths) - 1) - max_width):
        if flexible := [index for index, width in enumerate(widths) if width > least[index]]:
            widths[max(flexible, key=widths.__getitem__)] -= 1
    return [
        tuple(_shortened(text, width) for text in column)
        for column, width in zip(columns, widths, strict=True)
    ]


def _with_short_times(column: tuple[str, ...]) -> tuple[str, ...]:
    """Show only the time for today, and only the date for other days."""
    if not _all(_TIME, column):
        return column
    today = f"{datetime.now(timezone.get_current_timezone()):%Y-%m-%d} "
    times = (text.removeprefix(today).partition(" ")[0] for text in column[1:])
    return (column[0].removesuffix(" at"), *times)


def _min_width(column: Sequence[str]) -> int:
    # Part of a number, time or state would be misread.
    keep_whole = column[0] == "state" or _all(_FIGURES, column)
    return max(MIN_WIDTH, _column_width(column[1:]) if keep_whole else 0)


def _shortened(text: str, width: int) -> str:
    if _width(text) <= width:
        return text
    if text.isascii() and _DOTTED_PATH.fullmatch(text):
        # The end of a task's path says more than its start.
        return f"…{text[len(text) - width + 1 :]}"
    text = text[:width]
    while _width(text) >= width:
        text = text[:-1]
    return f"{text}…"


def _padded(column: Sequence[str]) -> list[str]:
    width, align = _column_width(column), str.rjust if _all(_NUMBER, column) else str.ljust
    return [align(text, width - _width(text) + len(text)) for text in column]


def _all(pattern: re.Pattern[str], column: Sequence[str]) -> bool:
    return all(map(pattern.fullmatch, column[1:]))


def _column_width(column: Sequence[str]) -> int:
    return max(map(_width, column))


def _width(text: str) -> int:
    """Return how many terminal cells a text takes up."""
    if text.isascii():
        return len(text)
    spacing = (char for char in text if not unicodedata.combining(char))
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in spacing)
