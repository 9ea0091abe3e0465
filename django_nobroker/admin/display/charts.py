"""Charts as inline SVG, from numbers alone.

Labels are untrusted and escaped. Colours come from `nobroker/charts.css`, so they follow the theme
and work under a strict Content-Security-Policy. Text stays outside the drawing so that it is not
scaled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from ...reports import formatting

SPARK_HEIGHT = 20
SPARK_STEP = 4
# In viewBox units; the SVG stretches to fit its container.
HEIGHT = 100
STEP = 10
# The most labels on the time axis, and the minutes that may lie between them.
TICKS = 6
TICK_MINUTES = (1, 2, 5, 10, 15, 30, 60, 120, 240, 360, 720, 1440)
DAY_FORMAT = "M\N{NO-BREAK SPACE}j"
# A value is an outlier if it is over N times as large as every other in its series.
OUTLIER = 10
# The shortest axis of durations whose labels are whole milliseconds.
LEAST_SECONDS = 0.002


@dataclass(frozen=True, slots=True)
class TimeAxis:
    """The start of each interval, and its name in a tooltip."""

    starts: Sequence[datetime]
    labels: Sequence[str]


@dataclass(frozen=True, slots=True)
class Series:
    """A data series, with None for missing values. `style` is a class of charts.css."""

    name: str
    style: str
    values: Sequence[float | None]


@dataclass(frozen=True, slots=True)
class Chart:
    """A drawing and the texts around it."""

    title: str
    drawing: SafeString
    # The labels of the y-axis, from the top down to zero.
    levels: Sequence[str]
    series: Sequence[Series]
    # The position of each label on the time axis, as a percentage, and its text.
    ticks: Sequence[tuple[str, str]]
    note: str = ""


def sparkline(values: Sequence[float], label: str) -> SafeString:
    """Return one small bar per value, scaled to the largest.

    `label` is the tooltip and the text for screen readers.
    """
    top = max(values, default=0) or 1
    return format_html(
        '<svg class="nobroker-sparkline" role="img" width="{0}" height="{1}" viewBox="0 0 {0} {1}"'
        ' preserveAspectRatio="none"><title>{2}</title><path d="{3}"/></svg>',
        max(1, len(values)) * SPARK_STEP,
        SPARK_HEIGHT,
        label,
        _bars([0.0] * len(values), values, SPARK_HEIGHT / top, SPARK_HEIGHT, SPARK_STEP),
    )


def bars(title: str, axis: TimeAxis, series: Sequence[Series], urls: Sequence[str] = ()) -> Chart:
    """Return a stacked bar chart of counts, one bar per label. `urls` make the bars links."""
    below = [0.0] * len(axis.labels)
    stacked = []
    for one in series:
        values = [value or 0.0 for value in one.values]
        stacked.append((below, values))
        below = [base + value for base, value in zip(below, values, strict=True)]
    top = _round_up(max(below, default=0.0))
    paths = [_bars(base, values, HEIGHT / top, HEIGHT, STEP) for base, values in stacked]
    # Half of an odd count would be a fraction of a job.
    parts = int(top) if top in (1, 5) else 2
    return _chart(title, axis, series, paths, top, formatting.number, urls, parts)


def steps(title: str, axis: TimeAxis, series: Sequence[Series], urls: Sequence[str] = ()) -> Chart:
    """Return a step chart of durations in seconds, one line per series.

    A single outlier is cut off at the top, or it would flatten the rest of the chart.
    """
    known = [sorted(filter(None, one.values)) or [0.0] for one in series]
    highest = max(LEAST_SECONDS, *map(_highest_drawn, known))
    # From 50 seconds, round up to whole minutes, and from 50 minutes to whole hours.
    unit = max(
        one for one in (1, formatting.MINUTE, formatting.HOUR) if one <= max(1, highest * 1.2)
    )
    top = unit * _round_up(highest / unit)
    paths = [" ".join(_line(one.values, HEIGHT / top)) for one in series]
    chart = _chart(title, axis, series, paths, top, formatting.duration, urls)
    if (peak := max(values[-1] for values in known)) <= top * (1 + 1e-9):
        return chart
    return replace(chart, note=_("A peak of %s is cut off.") % formatting.duration(peak))


def _highest_drawn(values: Sequence[float]) -> float:
    """Return the largest of sorted values, or a lower limit at which an outlier stands out."""
    limit = OUTLIER * values[max(0, len(values) - 2)]
    return min(values[-1], 1.5 * max(value for value in values if value <= limit))


def _chart(
    title: str,
    axis: TimeAxis,
    series: Sequence[Series],
    paths: Sequence[str],
    top: float,
    format_value: Callable[[float], str],
    urls: Sequence[str],
    parts: int = 2,
) -> Chart:
    """Return a chart of these paths, with tooltips, and a y-axis that is divided into `parts`."""
    tooltips = []
    for place, label in enumerate(axis.labels):
        values = [(one.name, one.values[place]) for one in series]
        words = [f"{name} {format_value(value)}" for name, value in values if value is not None]
        text = f"{label}: {', '.join(words) or '–'}"
        tooltips.append(_column(place, label, text, urls[place] if urls else ""))
    rules = ((HEIGHT * part // parts,) for part in range(parts))
    drawing = format_html(
        '<svg class="nobroker-chart" role="{}" viewBox="0 0 {} {}" preserveAspectRatio="none">'
        "<title>{}</title>{}{}{}</svg>",
        "group" if urls else "img",
        max(1, len(axis.labels)) * STEP,
        HEIGHT,
        title,
        format_html_join("", '<line x2="100%" y1="{0}" y2="{0}"/>', rules),
        format_html_join(
            "",
            '<path class="nobroker-{}" d="{}"/>',
            ((one.style, path) for one, path in zip(series, paths, strict=True)),
        ),
        format_html_join("", "{}", zip(tooltips)),
    )
    levels = [format_value(top * part / parts) for part in range(parts, 0, -1)]
    return Chart(title, drawing, [*levels, "0"], series, _ticks(axis.starts))


def _ticks(starts: Sequence[datetime]) -> list[tuple[str, str]]:
    """Label up to TICKS round times, by their days if those all differ."""
    times = [timezone.localtime(start) for start in starts]
    places = list(range(len(times)))
    for every in TICK_MINUTES:
        found = [at for at, time in enumerate(times) if (time.hour * 60 + time.minute) % every == 0]
        if len(places) > TICKS and len(found) > 2:
            places = found
    # Long intervals don't begin at round times in every time zone, or after the clocks change.
    new_days = [at for at in range(1, len(times)) if times[at].date() != times[at - 1].date()]
    if len(new_days) > 2:
        places = new_days if times[0].hour else [0, *new_days]
    places = places[:: math.ceil(len(places) / TICKS) or 1]
    days = {times[at].date() for at in places}
    form = DAY_FORMAT if len(days) == len(places) > 2 else "H:i"
    return [(f"{at / len(times):.1%}", date_format(times[at], form)) for at in places]


def _column(place: int, label: str, text: str, url: str) -> SafeString:
    """Return the area that shows a tooltip, as a link if there is a URL."""
    rect = '<rect x="{}" width="{}" height="{}"><title>{}</title></rect>'
    if url:
        text += "\n" + _("Click to list the jobs that are still stored.")
    area = format_html(rect, place * STEP, STEP, HEIGHT, text)
    # No tab stops: the table below the charts has the same links.
    link = '<a href="{}" aria-label="{}" tabindex="-1">{}</a>'
    # The link doesn't promise the tooltip's numbers, because jobs may have been deleted.
    name = _("Stored jobs from %s") % label
    return format_html(link, url, name, area) if url else area


def _bars(
    below: Sequence[float], values: Sequence[float], scale: float, height: int, width: int
) -> str:
    """Return the SVG path of a row of bars; non-zero bars are at least 1 unit high."""
    return "".join(
        f"M{place * width} {height - base * scale:.1f}v-{max(1.0, value * scale):.1f}"
        f"h{width - 1}V{height - base * scale:.1f}z"
        for place, (base, value) in enumerate(zip(below, values, strict=True))
        if value > 0
    )


def _line(values: Sequence[float | None], scale: float) -> Iterator[str]:
    """Yield the path segments of a step line, with gaps for None."""
    before: float | None = None
    for place, value in enumerate(values):
        if value is not None:
            y = f"{max(0.0, HEIGHT - value * scale):.1f}"
            yield f"M{place * STEP} {y}h{STEP}" if before is None else f"V{y}h{STEP}"
        before = value


def _round_up(value: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    if value <= 0:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= value * (1 - 1e-9))
