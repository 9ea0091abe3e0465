"""Formats numbers, durations and datetimes in the user's locale and time zone."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from django.utils import formats, timezone
from django.utils.translation import gettext as _

MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR


def number(value: float, decimals: int = 0, *, or_more: bool = False) -> str:
    """Format a number with thousands separators; `or_more` appends "+" to a capped count."""
    text = str(formats.number_format(value, decimals, use_l10n=True, force_grouping=True))
    return f"{text}+" if or_more else text


def about(count: int) -> str:
    """Format an estimated count."""
    return _("about %(count)s") % {"count": number(count)}


def rate(value: float) -> str:
    """Format a per-minute rate, with one decimal if it is below 10."""
    return number(value, 1 if 0 < value < 10 else 0)


def percent(share: float | None) -> str:
    """Format a share as a percentage, which is 0 or 100 only if the share is; a dash for None."""
    if share is None:
        return "–"
    if 0 < share < 0.001:
        return f"<{percent(0.001)}"
    if 0.999 < share < 1:
        return f">{percent(0.999)}"
    value = round(100 * share, 1)
    return f"{number(value, 1 if value % 1 else 0)}%"


def duration(seconds: float | None) -> str:
    """Return a duration by its two largest units; a dash for None."""
    if seconds is None:
        return "–"
    if 0 < seconds < 0.001:
        return f"<{duration(0.001)}"
    if 0 < seconds < 1:
        milliseconds = round(seconds * 1000, 1)
        decimals = 1 if milliseconds < 10 and milliseconds % 1 else 0
        return _("%(count)s ms") % {"count": number(milliseconds, decimals)}
    if seconds < MINUTE:
        decimals = 1 if seconds < 10 and seconds != round(seconds) else 0
        return _("%(count)s s") % {"count": number(seconds, decimals)}
    if seconds < HOUR:
        return _("%(large)d min %(small)d s") % _split(seconds, MINUTE, 1)
    if seconds < DAY:
        return _("%(large)d h %(small)d min") % _split(seconds, HOUR, MINUTE)
    return _("%(large)d d %(small)d h") % _split(seconds, DAY, HOUR)


def rough_duration(seconds: float) -> str:
    """Return a duration to the second below a minute, to the minute below a day, or to the hour."""
    if round(seconds) < MINUTE:
        return duration(round(seconds))
    unit = MINUTE if seconds < DAY else HOUR
    seconds = round(seconds / unit) * unit
    if seconds < HOUR:
        return _("%d min") % (seconds // MINUTE)
    if seconds < DAY and seconds % HOUR == 0:
        return _("%d h") % (seconds // HOUR)
    if seconds % DAY == 0:
        return _("%d d") % (seconds // DAY)
    return duration(seconds)


def _split(seconds: float, large: int, small: int) -> dict[str, float]:
    return {"large": seconds // large, "small": seconds % large // small}


def clock(instant: datetime) -> str:
    """Return the time of day of an instant in the user's time zone."""
    return formats.time_format(timezone.localtime(instant), "H:i")


def instant(when: datetime) -> str:
    """Format a datetime in the user's time zone, with the zone's name."""
    local = timezone.localtime(when)
    day, time = formats.date_format(local, "DATE_FORMAT"), formats.time_format(local, "H:i:s")
    return f"{day}, {time} {local.tzname()}"


def as_of_now() -> str:
    """Format the current time. Avoids timezone.now(), which is naive without USE_TZ."""
    return instant(datetime.now(UTC))


def counted(text: Any, count: int, **more: str) -> str:
    """Interpolate an `ngettext_lazy` text: `number` selects the plural, `count` is displayed."""
    return str(text % {"number": count, "count": number(count), **more})


@dataclass(frozen=True, slots=True)
class Moment:
    """A datetime, and the database's current time when it was read."""

    instant: datetime
    now: datetime

    def __str__(self) -> str:
        return instant(self.instant)

    @property
    def short(self) -> str:
        """A compact, locale-independent date and time."""
        return f"{timezone.localtime(self.instant):%Y-%m-%d %H:%M}"

    @property
    def short_with_zone(self) -> str:
        """The same, for a place where another time zone is named."""
        return f"{self.short} {timezone.localtime(self.instant).tzname()}"

    @property
    def iso(self) -> str:
        """The datetime in ISO 8601."""
        return self.instant.isoformat()

    @property
    def away(self) -> str:
        """The relative time, such as "5 s ago"."""
        seconds = round((self.instant - self.now).total_seconds())
        params = {"time": rough_duration(abs(seconds))}
        return (_("in %(time)s") if seconds > 0 else _("%(time)s ago")) % params


def moment(instant: datetime | None, now: datetime) -> Moment | None:
    """Return a Moment, or None for None."""
    return None if instant is None else Moment(instant, now)
