"""Finds the rows of a spreadsheet that sum up other rows, and so are not jobs.

"Total" is also the name of a company, so a row is only skipped if its numbers add up as well.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto

from .columns import NUMBERS, parse_number
from .vocabulary import has_total, is_key, is_quantity, is_total

CURRENCY = re.compile(r"[\s$€£¥₹'’]")
# A sum of rounded amounts may differ from the rounded sum.
TOLERANCE = 0.011
# The value of each numeric cell of a row, by its column and decimal separator.
Numbers = dict[tuple[int, str], float]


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
        self._sums: dict[tuple[int, str], float] = {}
        # How many numbers other than 0 each sum has.
        self._terms = Counter[tuple[int, str]]()

    def add(self, numbers: Numbers) -> None:
        for key, number in numbers.items():
            self._sums[key] = self._sums.get(key, 0) + number
            self._terms[key] += bool(number)

    def matches(self, numbers: Numbers, *, min_terms: int) -> set[int]:
        """Return the columns whose sum is in `numbers`."""
        return {
            key[0]
            for key, number in numbers.items()
            if number and self._terms[key] >= min_terms
            if math.isclose(number, self._sums[key], abs_tol=TOLERANCE)
        }


class Totals:
    """Classifies the rows of a table. Pass it each row, in order."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._previous: Numbers | None = None
        self._all, self._since_total = _Sums(), _Sums()
        # The columns in which every data row so far has a value, or has a number.
        self._filled, self._numeric = {*range(len(names))}, {*range(len(names))}

    def classify(self, cells: Sequence[str], *, is_last: bool) -> Kind:
        """Return what the next row is."""
        numbers = _numbers(cells)
        numeric = {column for column, _ in numbers}
        filled = {column for column, cell in enumerate(cells) if cell.strip()}
        kind = Kind.DATA
        if self._previous is not None and len(cells) > 1:
            texts = {column: cells[column] for column in sorted(filled - numeric)}
            has_gaps = not (self._filled <= filled and self._numeric <= numeric)
            kind = self._kind(numbers, [*texts.values()], has_gaps=has_gaps, is_last=is_last)
        if kind in (Kind.DATA, Kind.LABELED):
            self._previous = numbers
            self._all.add(numbers)
            self._since_total.add(numbers)
            self._filled &= filled
            self._numeric &= numeric
        else:
            self._since_total = _Sums()
        return kind

    def _kind(
        self, numbers: Numbers, texts: Sequence[str], *, has_gaps: bool, is_last: bool
    ) -> Kind:
        if not (has_total(texts[0]) if texts else is_last):
            return Kind.DATA
        amounts = {key: one for key, one in numbers.items() if not self._identifies(key, one)}
        # A number may equal a single one above it by chance.
        min_terms = 1 if has_gaps and texts else 2
        summed = self._all.matches(amounts, min_terms=min_terms)
        summed |= self._since_total.matches(amounts, min_terms=min_terms)
        # A row with an ID but no label is data, whatever else it has.
        adds_up = bool(summed) and bool(texts or amounts == numbers)
        is_labeled = bool(texts) and is_total(texts[0])
        if is_labeled and adds_up:
            return Kind.TOTAL
        if has_gaps and len(texts) <= 1 and (is_labeled or adds_up):
            return Kind.AMBIGUOUS
        return Kind.LABELED if is_last and texts and (is_labeled or adds_up) else Kind.DATA

    def _identifies(self, key: tuple[int, str], number: float) -> bool:
        """Return whether a number is an ID or a row number. The ID 3 is not the sum of 1 and 2."""
        name = self._names[key[0]]
        is_next = number - 1 == (self._previous or {}).get(key)
        return is_key(name) or (is_next and not is_quantity(name))


def _numbers(cells: Sequence[str]) -> Numbers:
    return {
        (column, decimal): number
        for column, cell in enumerate(cells)
        if len(cell) < 40 and (text := CURRENCY.sub("", cell))
        for decimal in NUMBERS
        if (number := parse_number(text, decimal)) is not None
    }
