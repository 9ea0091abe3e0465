"""Renders the results as a table or as a JSON document."""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any

from ..tasks import SUPPORTED
from .figures import Comparison, Line, Spread, slowest
from .plan import BATCH, Sizes
from .rounds import Findings

# The version of the JSON document.
FORMAT = 1
BARE_DRAIN = "bare SQL, 100 at a time"
EMPTY = "empty table"
HEADER = ("", "ours", "other", "unit", "ratio", "min to max", "the other is")


def lines(sizes: Sizes) -> list[Line]:
    """Return the lines of the table, in their order."""
    rate, rows = "jobs/s", f"{sizes.rows:,}"
    return [
        Line("enqueue", "enqueue, a commit each", "bare INSERT", rate, "ours.rate", "bare.rate"),
        Line("enqueue", "enqueue, @task", "bare INSERT", rate, "task.rate", "bare.rate"),
        Line(
            "enqueue_many",
            f"enqueue_many, {min(sizes.jobs, BATCH):,} a call",
            "bare INSERT of as many",
            rate,
            "ours.rate",
            "bare.rate",
        ),
        Line("drain", "drain, plain handler", BARE_DRAIN, rate, "plain.rate", "bare.rate"),
        Line("drain", "drain, @task", BARE_DRAIN, rate, "task.rate", "bare.rate"),
        Line("drain", "drain, atomic handler", BARE_DRAIN, rate, "atomic.rate", "bare.rate"),
        Line(
            "latency", "commit to start, p50", "bare look, no pause", "ms", "ours.p50", "bare.p50"
        ),
        Line(
            "latency", "commit to start, p95", "bare look, no pause", "ms", "ours.p95", "bare.p95"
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


def comparisons(findings: Findings, sizes: Sizes) -> list[Comparison]:
    """Return the comparisons for which both figures were measured."""
    found = [line.compared(findings.rounds.get(line.measurement, [])) for line in lines(sizes)]
    found.append(slowest(FRESH, findings.rounds.get("drain", [])))
    return [comparison for comparison in found if comparison is not None]


def table(findings: Findings, sizes: Sizes) -> str:
    """Return the report as text."""
    versions = findings.about["versions"]
    head = (
        f"django-nobroker {versions['django_nobroker']} on {versions['server']}, "
        f"Django {versions['django']}, {versions['driver']}, Python {versions['python']}, "
        f"{os.cpu_count()} cores"
    )
    found = aligned([HEADER, *map(cells, comparisons(findings, sizes))])
    return "\n".join([head, "", *found, "", *notes(findings)]).rstrip()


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


def notes(findings: Findings) -> list[str]:
    """Return the notes below the table."""
    told = [
        "kill -9, {jobs:,} jobs, {kills} workers killed: {done:,} done, {lost:,} lost, "
        "{twice:,} run more than once".format(**found["kill"])
        for found in findings.rounds.get("kill", [])
    ]
    if findings.rounds.keys() & {"enqueue", "drain"} and not SUPPORTED:
        told.append("Left out: @task, which on Django 5.2 needs django-nobroker[backport].")
    return told + [f"Note: {warning}" for warning in findings.about["warnings"]]


def document(findings: Findings, sizes: Sizes, options: dict[str, Any]) -> dict[str, Any]:
    """Return the report for JSON output."""
    return {
        "format": FORMAT,
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "machine": {"system": platform.platform(), "cores": os.cpu_count()},
        **findings.about,
        "options": {**options, "sizes": asdict(sizes)},
        "rounds": findings.rounds,
        "summary": [summary(found) for found in comparisons(findings, sizes)],
    }


def summary(found: Comparison) -> dict[str, Any]:
    """Return a comparison for JSON."""
    told = asdict(found)
    for name in ("ours", "beside", "ratio"):
        spread: Spread | None = getattr(found, name)
        if spread is not None:
            told[name] = {
                "median": round(spread.median, 3),
                "min": round(spread.least, 3),
                "max": round(spread.most, 3),
            }
    return told
