"""Renders the results as a table or as a JSON document."""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from statistics import median
from typing import Any

from ...tasks import SUPPORTED
from .plan import CHUNK, Sizes
from .rounds import Results

Round = Mapping[str, Mapping[str, float]]

# The version of the JSON document.
FORMAT = 1
BARE_DRAIN = "bare SQL, 1,000 at a time"
EMPTY = "empty table"
HEADER = ("", "ours", "other", "unit", "ratio", "min to max", "compared with")

WIDTH = 24
CLEAR = "\r\x1b[K"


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
    """Two figures over all rounds, and their ratio.

    Ratios are taken within a round, never between medians, so that load affects both sides.
    """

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


def lines(sizes: Sizes) -> list[Line]:
    """Return the lines of the table, in their order."""
    rate, rows = "jobs/s", f"{sizes.rows:,}"
    return [
        Line("enqueue", "enqueue, one per commit", "bare INSERT", rate, "ours.rate", "bare.rate"),
        Line("enqueue", "enqueue, @task", "bare INSERT", rate, "task.rate", "bare.rate"),
        Line(
            "enqueue_many",
            f"enqueue_many, {min(sizes.jobs, CHUNK):,} a call",
            "bare INSERT of as many",
            rate,
            "ours.rate",
            "bare.rate",
        ),
        Line("drain", "drain, plain handler", BARE_DRAIN, rate, "plain.rate", "bare.rate"),
        Line("drain", "drain, @task", BARE_DRAIN, rate, "task.rate", "bare.rate"),
        Line("drain", "drain, atomic handler", BARE_DRAIN, rate, "atomic.rate", "bare.rate"),
        Line(
            "latency", "commit to start, p50", "bare SQL, busy poll", "ms", "ours.p50", "bare.p50"
        ),
        Line(
            "latency", "commit to start, p95", "bare SQL, busy poll", "ms", "ours.p95", "bare.p95"
        ),
        Line(
            "growth", f"drain, {rows} future jobs first", EMPTY, rate, "future.rate", "empty.rate"
        ),
        Line("growth", f"drain, {rows} done jobs", EMPTY, rate, "done.rate", "empty.rate"),
        Line("growth", f"drain, {rows} dead jobs", EMPTY, rate, "dead.rate", "empty.rate"),
        Line("growth", f"drain, {rows} due jobs behind", EMPTY, rate, "beneath.rate", "empty.rate"),
        Line("snapshot", "drain, held snapshot", "no snapshot", rate, "held.rate", "free.rate"),
        Line(
            "memory", "worker's memory, at the end", "after a tenth", "MiB", "end.mib", "tenth.mib"
        ),
    ]


FRESH = Line("drain", "drain, slowest round", "median round", "jobs/s", "plain.rate", "plain.rate")


def comparisons(results: Results, sizes: Sizes) -> list[Comparison]:
    """Return the comparisons for which both figures were measured."""
    found = [line.compared(results.rounds.get(line.measurement, [])) for line in lines(sizes)]
    found.append(slowest(FRESH, results.rounds.get("drain", [])))
    return [comparison for comparison in found if comparison is not None]


def table(results: Results, sizes: Sizes) -> str:
    """Return the report as text."""
    versions = results.about["versions"]
    head = (
        f"django-nobroker {versions['django_nobroker']} on {versions['server']}, "
        f"Django {versions['django']}, {versions['driver']}, Python {versions['python']}, "
        f"{os.cpu_count()} cores"
    )
    found = aligned([HEADER, *map(cells, comparisons(results, sizes))])
    return "\n".join([head, "", *found, "", *notes(results)]).rstrip()


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the rows in aligned columns, with numbers right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    numbers = {HEADER.index(name) for name in ("ours", "other", "ratio")}
    return [
        "  ".join(
            cell.rjust(width) if place in numbers else cell.ljust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]


def cells(found: Comparison) -> tuple[str, ...]:
    """Return a line of the table."""
    ratio = found.ratio
    middle = f"{ratio.median:.2f}" if ratio else ""
    spread = f"{ratio.least:.2f} to {ratio.most:.2f}" if ratio and found.rounds > 1 else ""
    return (
        found.what,
        number(found.ours.median),
        number(found.beside.median),
        found.unit,
        middle,
        spread,
        found.other,
    )


def number(value: float) -> str:
    """Format a number, with fewer decimals for larger values."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def notes(results: Results) -> list[str]:
    """Return the notes below the table."""
    output = [
        "kill -9, {jobs:,} jobs, {kills} workers killed: {done:,} done, {lost:,} lost, "
        "{twice:,} run more than once".format(**found["kill"])
        for found in results.rounds.get("kill", [])
    ]
    if results.rounds.keys() & {"enqueue", "drain"} and not SUPPORTED:
        output.append("Skipped @task, which requires django-tasks 0.12 or later on Django 5.2.")
    return output + [f"Note: {warning}" for warning in results.about["warnings"]]


def document(results: Results, sizes: Sizes, options: dict[str, Any]) -> dict[str, Any]:
    """Return the report for JSON output."""
    return {
        "format": FORMAT,
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "machine": {"system": platform.platform(), "cores": os.cpu_count()},
        **results.about,
        "options": {**options, "sizes": asdict(sizes)},
        "rounds": results.rounds,
        "summary": [summary(found) for found in comparisons(results, sizes)],
    }


def summary(found: Comparison) -> dict[str, Any]:
    """Return a comparison for JSON."""
    output = asdict(found)
    for name in ("ours", "beside", "ratio"):
        spread: Spread | None = getattr(found, name)
        if spread is not None:
            output[name] = {
                "median": round(spread.median, 3),
                "min": round(spread.least, 3),
                "max": round(spread.most, 3),
            }
    return output


class Progress:
    """Writes to standard error, so that standard output has only the results."""

    def __init__(self, write: Callable[[str], object], *, is_terminal: bool) -> None:
        self._write = write
        self._is_terminal = is_terminal

    def tell(self, position: int, total: int, what: str) -> None:
        """Report the start of a step, counted from 1."""
        if not self._is_terminal:
            self._write(f"{position}/{total} {what}\n")
            return
        done = WIDTH * (position - 1) // total
        bar = "#" * done + "." * (WIDTH - done)
        self._write(f"{CLEAR}[{bar}] {position}/{total} {what}")

    def end(self) -> None:
        """Clear the bar."""
        if self._is_terminal:
            self._write(CLEAR)
