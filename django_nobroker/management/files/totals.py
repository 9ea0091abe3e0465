"""Finds the rows of a spreadsheet that sum up other rows, and so are not jobs.

"Total" is also the name of a company, so a row is only skipped if its numbers add up as well.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from enum import Enum, auto

from .columns import NUMBERS, parse_number
from .vocabulary import has_total, is_total

CURRENCY = re.compile(r"[\s$€£¥₹'’]")
# A sum of rounded amounts may differ from the rounded sum.
TOLERANCE = 0.011


class Kind(Enum):
    """What a row appears to be."""

    DATA = auto()
    # It has the label of a total, but is otherwise like the rows above.
    LABELED = auto()
    # It has the label or the sum of a total, and lacks values that the rows above have.
    AMBIGUOUS = auto()
    TOTAL = auto()


class _Sums:
    """The sum of each column, for each decimal separator."""

    def __init__(self) -> None:
        self.rows = 0
        self._sums: dict[tuple[int, str], float] = {}

    def add(self, numbers: dict[tuple[int, str], float]) -> None:
        self.rows += 1
        for key, number in numbers.items():
            self._sums[key] = self._sums.get(key, 0) + number

    def match(self, numbers: dict[tuple[int, str], float]) -> bool:
        return any(
            number and math.isclose(number, self._sums.get(key, 0), abs_tol=TOLERANCE)
            for key, number in numbers.items()
        )


class Totals:
    """Classifies the rows of a table. Pass it each row, in order."""

    def __init__(self, width: int) -> None:
        self._all, self._since_total = _Sums(), _Sums()
        # The columns in which every data row so far has a value, or has a number.
        self._filled, self._numeric = {*range(width)}, {*range(width)}

    def classify(self, cells: Sequence[str], *, is_last: bool) -> Kind:
        """Return what the next row is."""
        numbers = _numbers(cells)
        numeric = {column for column, _ in numbers}
        filled = {column for column, cell in enumerate(cells) if cell.strip()}
        kind = Kind.DATA
        if self._all.rows and len(cells) > 1:
            texts = {column: cells[column] for column in sorted(filled - numeric)}
            has_gaps = not (self._filled <= filled and self._numeric <= numeric)
            kind = self._kind(numbers, [*texts.values()], has_gaps=has_gaps, is_last=is_last)
        if kind in (Kind.DATA, Kind.LABELED):
            self._all.add(numbers)
            self._since_total.add(numbers)
            self._filled &= filled
            self._numeric &= numeric
        else:
            self._since_total = _Sums()
        return kind

    def _kind(
        self,
        numbers: dict[tuple[int, str], float],
        texts: Sequence[str],
        *,
        has_gaps: bool,
        is_last: bool,
    ) -> Kind:
        if not (has_total(texts[0]) if texts else is_last):
            return Kind.DATA
        # With one row above, equal numbers may be chance.
        adds_up = any(
            sums.match(numbers) and (sums.rows > 1 or (has_gaps and bool(texts)))
            for sums in (self._all, self._since_total)
        )
        is_labeled = bool(texts) and is_total(texts[0])
        if is_labeled and adds_up:
            return Kind.TOTAL
        if has_gaps and len(texts) <= 1 and (is_labeled or adds_up):
            return Kind.AMBIGUOUS
        return Kind.LABELED if is_last and texts and (is_labeled or adds_up) else Kind.DATA


def _numbers(cells: Sequence[str]) -> dict[tuple[int, str], float]:
    """Return the value of each numeric cell, by its column and decimal separator."""
    return {
        (column, decimal): number
        for column, cell in enumerate(cells)
        if len(cell) < 40 and (text := CURRENCY.sub("", cell))
        for decimal in NUMBERS
        if (number := parse_number(text, decimal)) is not None
    }
