"""Describes the times of a schedule for people, even if this process cannot compute its slots."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from zoneinfo import ZoneInfo

from .recurrence import Times, counted

DAY = 86400
UNIT_SECONDS = {"year": 365 * DAY, "day": DAY, "hour": 3600}


def in_seconds(seconds: int) -> str:
    """Return a duration as it is stored, such as "7200 s"."""
    return f"{seconds} s"


def in_largest_unit(seconds: int) -> str:
    """Return a duration without rounding it, such as "1 year", "36 hours" or "90 s"."""
    for unit, size in UNIT_SECONDS.items():
        if seconds % size == 0:
            return counted(seconds // size, unit)
    return in_seconds(seconds)


def described(
    times: Times, jitter: int | None, duration: Callable[[int], str] = in_seconds
) -> list[str]:
    """Return a phrase for each option, such as "every 2 weeks UTC" and "catch up 1 year".

    `duration` formats `every` and `jitter`.
    """
    if isinstance(times.every, int):
        phrases = [f"every {duration(times.every)}"]
    elif times.every:
        phrases = [f"every {times.every} {times.timezone}"]
    else:
        phrases = [f"{times.cron} {times.timezone}"]
    if times.start:
        phrases.append(f"from {_local(times.start, times.timezone)}")
    if times.end:
        phrases.append(f"before {_local(times.end, times.timezone)}")
    if times.catch_up:
        phrases.append(f"catch up {in_largest_unit(times.catch_up)}")
    if jitter:
        phrases.append(f"jitter {duration(jitter)}")
    return phrases


def _local(instant: datetime, zone: str) -> str:
    # If this process lacks the time zone, the time stays in UTC.
    with suppress(OSError, ValueError, LookupError):
        instant = instant.astimezone(ZoneInfo(zone))
    return f"{instant:%Y-%m-%d %H:%M %Z}"
