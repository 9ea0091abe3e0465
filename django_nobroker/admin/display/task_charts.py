"""The charts on a task's page, and their data as a table."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.html import format_html_join
from django.utils.translation import gettext as _

from ...reports.formatting import duration, number
from ...values.task_counts import TaskCounts
from . import cells, charts
from .charts import Series
from .queue_rows import failure_series


class Interval(NamedTuple):
    """The attempts that ended from `start` until before `end`, and the URLs of their jobs."""

    start: datetime
    end: datetime
    counts: TaskCounts
    done_url: str = ""
    failed_url: str = ""


def charted(intervals: Sequence[Interval]) -> dict[str, Any]:
    """Return the `charts` and the `table`, newest first."""
    labels, counts = _labels(intervals), [one.counts for one in intervals]
    axis = charts.TimeAxis([one.start for one in intervals], labels)
    done_urls = [one.done_url for one in intervals]
    done = [Series(_("done"), "done", [one.done for one in counts])]
    failed = failure_series(counts)
    times = [
        Series(_("median"), "run", [one.run_time(50) for one in counts]),
        Series(_("95th percentile"), "wait", [one.run_time(95) for one in counts]),
    ]
    return {
        "charts": [
            charts.bars(_("Jobs done"), axis, done, done_urls),
            charts.bars(_("Failed attempts"), axis, failed, [one.failed_url for one in intervals]),
            charts.steps(_("Run time"), axis, times, done_urls),
        ],
        "table": [*zip(labels, map(_cells, intervals), strict=True)][::-1],
    }


def _cells(interval: Interval) -> list[str]:
    counts = interval.counts
    links = ((interval.done_url, _("Done")), (interval.failed_url, _("Failed")))
    return [
        number(counts.done),
        number(counts.failed),
        number(counts.dead),
        duration(counts.run_time(50)),
        duration(counts.run_time(95)),
        format_html_join(" ", "{}", ([cells.link(url, text)] for url, text in links if url)),
    ]


def _labels(intervals: Sequence[Interval]) -> list[str]:
    """Return the start times, with the day or the zone if that is needed to tell them apart."""
    starts = [timezone.localtime(one.start) for one in intervals]
    span = intervals[-1].end - intervals[0].start
    form = f"{charts.DAY_FORMAT} H:i" if span > timedelta(days=1) else "H:i"
    if len({start.utcoffset() for start in starts}) > 1:
        return [f"{date_format(start, form)} {start.tzname()}" for start in starts]
    return [date_format(start, form) for start in starts]
