"""The charts on a task's page, and their data as a table."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import gettext as _

from ...reports.figures import duration, number
from ...reports.task_history import Interval
from . import cells, charts
from .charts import Series


def charted(intervals: Sequence[Interval], urls: Sequence[str]) -> dict[str, Any]:
    """Return the `charts` and the `table`, newest first. Each interval links to its URL."""
    labels, stats = _labels(intervals), [one.stats for one in intervals]
    names = {"done": _("done"), "dead": _("dead"), "cancelled": _("cancelled")}
    jobs = [Series(names[state], state, [one.counts[state] for one in stats]) for state in names]
    failed = Series(_("failed"), "failed", [one.failed_attempts for one in stats])
    times = [
        Series(_("median"), "run", [one.run_time(50) for one in stats]),
        Series(_("95th percentile"), "wait", [one.run_time(95) for one in stats]),
    ]
    table = []
    for at, label in enumerate(labels):
        figures = [number(one.values[at] or 0) for one in (*jobs, failed)]
        figures += [duration(one.values[at]) for one in times]
        table.append((cells.link(urls[at], label), figures))
    return {
        "charts": [
            charts.bars(_("Finished jobs"), labels, jobs, urls),
            charts.bars(_("Failed attempts"), labels, [failed], urls),
            charts.steps(_("Run time"), labels, times, urls),
        ],
        "table": table[::-1],
    }


def _labels(intervals: Sequence[Interval]) -> list[str]:
    """Return the start times, with the day or the zone if that is needed to tell them apart."""
    starts = [timezone.localtime(one.start) for one in intervals]
    span = intervals[-1].end - intervals[0].start
    if span > timedelta(days=35):
        return [date_format(start, "Y-m-d") for start in starts]
    form = "M\N{NO-BREAK SPACE}j H:i" if span > timedelta(hours=23) else "H:i"
    if len({start.utcoffset() for start in starts}) > 1:
        return [f"{date_format(start, form)} {start.tzname()}" for start in starts]
    return [date_format(start, form) for start in starts]
