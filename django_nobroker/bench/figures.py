"""Medians and ratios of the figures of all rounds.

A ratio is of two figures from the same round, never of two medians: what slowed the machine in
that round slowed both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median

Round = Mapping[str, Mapping[str, float]]


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum and maximum of some values."""

    median: float
    least: float
    most: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        """Return the spread of at least one value."""
        return cls(median(values), min(values), max(values))


@dataclass(frozen=True, slots=True)
class Comparison:
    """Two figures over all rounds, and their ratio."""

    what: str
    other: str
    unit: str
    ours: Spread
    beside: Spread
    # None if there was nothing to divide by.
    ratio: Spread | None
    rounds: int


@dataclass(frozen=True, slots=True)
class Line:
    """A report line: its labels, and the two figures to compare, as `part.figure`."""

    measurement: str
    what: str
    other: str
    unit: str
    ours: str
    beside: str

    def compared(self, rounds: Sequence[Round]) -> Comparison | None:
        """Return the comparison, or None if a figure was not measured."""
        pairs = [
            (ours, beside)
            for found in rounds
            if (ours := figure(found, self.ours)) is not None
            and (beside := figure(found, self.beside)) is not None
        ]
        return compared(self, pairs) if pairs else None


def figure(found: Round, path: str) -> float | None:
    """Return the figure of a round at `part.figure`, or None."""
    part, _, name = path.partition(".")
    return found.get(part, {}).get(name)


def compared(line: Line, pairs: Sequence[tuple[float, float]]) -> Comparison:
    """Return the comparison of pairs of figures, one from each round."""
    ratios = [ours / beside for ours, beside in pairs if beside > 0]
    return Comparison(
        what=line.what,
        other=line.other,
        unit=line.unit,
        ours=Spread.of([ours for ours, _ in pairs]),
        beside=Spread.of([beside for _, beside in pairs]),
        ratio=Spread.of(ratios) if ratios else None,
        rounds=len(pairs),
    )


def slowest(line: Line, rounds: Sequence[Round]) -> Comparison | None:
    """Compare the slowest round with the median; None with fewer than two rounds."""
    rates = [rate for found in rounds if (rate := figure(found, line.ours)) is not None]
    return compared(line, [(min(rates), median(rates))]) if len(rates) > 1 else None
