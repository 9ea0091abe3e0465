"""The slots of a schedule: the times at which a periodic job is due.

Nothing here reads a clock: callers pass the time of the database. cronsim, of the extra `cron`, is
imported only for a schedule that has a cron expression.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo

from .arguments import EARLIEST, seconds_of, whole_number
from .exceptions import QueueError

if TYPE_CHECKING:
    from cronsim import CronSim

NAME_LENGTH = 128
CRON_LENGTH = 190
ZONE_LENGTH = 64
# Over 60 years. The column is a 32-bit integer.
MOST_SECONDS = 2**31 - 1
# After an outage, missed slots are counted up to this number.
MOST_MISSED = 1000
# What the subject and the key of a periodic job begin with: its subject is that of its schedule.
SUBJECT = "nobroker.schedule:"
# Hour fields that stand for every hour.
EVERY_HOUR = ("*", "*/1", "0-23")


@dataclass(frozen=True, slots=True)
class Times:
    """When a schedule is due: `every` N seconds, or by a cron expression in a time zone.

    `every` counts from 1970 in UTC, so 3600 is due on the full hour. A cron expression for every
    hour goes by the time that passes. Any other names local times: one that the clocks skip is due
    at the first moment after, and one that comes twice is due the first time.
    """

    every: int | None = None
    cron: str = ""
    timezone: str = "UTC"

    def after(self, instant: datetime) -> datetime:
        """Return the first slot after an instant."""
        return next(self._slots(instant))

    def latest(self, first: datetime, now: datetime) -> tuple[datetime, int]:
        """Return the latest slot until now, and how many it follows from the slot `first` on."""
        missed = [*islice(self._between(first, now), MOST_MISSED)]
        recent = missed or [first]
        back = timedelta(hours=1)
        if len(missed) == MOST_MISSED:
            # Too many to go through them all: look near the end.
            while not (recent := [*self._between(now - back, now)]):
                back *= 2
        return recent[-1], len(missed)

    def _between(self, start: datetime, end: datetime) -> Iterator[datetime]:
        """Return the slots after `start` up to and including `end`."""
        return takewhile(lambda slot: slot <= end, self._slots(start))

    def _slots(self, instant: datetime) -> Iterator[datetime]:
        """Return all slots after an instant, in UTC."""
        if self.every is not None:
            step = timedelta(seconds=self.every)
            slot = EARLIEST + (instant - EARLIEST) // step * step
            while True:
                slot += step
                yield slot
        for local in _cronsim(self.cron, instant.astimezone(ZoneInfo(self.timezone))):
            slot = local.astimezone(UTC)
            # In the hour that comes twice, cronsim returns times of its first pass.
            if slot > instant:
                yield slot


def key_of(name: str, slot: datetime) -> str:
    """Return the key of the job for a slot: a queue never has two of them."""
    return f"{SUBJECT}{name} {slot.isoformat()}"


def slot_of(key: str | None) -> datetime | None:
    """Return the slot that the key of a periodic job names, or None for any other."""
    if key is None or not key.startswith(SUBJECT):
        return None
    try:
        return datetime.fromisoformat(key.rpartition(" ")[2])
    except ValueError:
        return None


def _cronsim(expression: str, start: datetime) -> CronSim:
    from cronsim import CronSim

    minute, hour, *days = expression.split()
    if hour not in EVERY_HOUR:
        # cronsim goes by local time only if neither field begins with a star.
        minute, hour = minute.replace("*", "0-59"), hour.replace("*", "0-23")
    return CronSim(" ".join((minute, hour, *days)), start)


def checked_name(value: Any) -> str:
    """Return the name of a schedule: up to 128 characters that can be printed, in one line."""
    if isinstance(value, str) and value.isprintable() and value.strip() == value != "":
        if len(value) <= NAME_LENGTH:
            return str(value)
        raise QueueError(f"{value:.40}… is too long for a name: up to {NAME_LENGTH} characters.")
    raise QueueError(f"{value!r:.150} is no name for a schedule: write a short text, in one line.")


def checked_every(value: Any, name: str) -> int:
    """Return an interval in seconds; raise QueueError unless it is a whole number from 1."""
    seconds = seconds_of(value, name) if isinstance(value, float | timedelta) else value
    if isinstance(seconds, float) and seconds.is_integer():
        seconds = int(seconds)
    return whole_number(seconds, name, least=1, most=MOST_SECONDS)


def checked_cron(value: Any, name: str) -> str:
    """Return a cron expression; raise QueueError for one that cannot be read, or never comes."""
    fields = value.split() if isinstance(value, str) else ()
    if len(fields) != 5 or len(value) > CRON_LENGTH:
        raise QueueError(
            f"{name} must have five fields, as in '0 7 * * 1-5': minute, hour, day, month and day "
            f"of the week. It is {value!r:.80}."
        )
    expression = " ".join(fields)
    said = ": its date never comes"
    try:
        if next(Times(cron=expression)._slots(datetime.now(UTC)), None):
            return expression
    except ImportError:
        raise QueueError(
            f"{name} needs cronsim: pip install 'django-nobroker[cron]', or write 'every' with a "
            "number of seconds."
        ) from None
    except Exception as error:
        # Whatever it raises for what it cannot read; of 31 February it says "Bad day-of-month".
        said = f": {error}" if str(error) else ""
    raise QueueError(f"{name} is {value!r:.80}, which no clock will ever show{said}.")


def checked_timezone(value: Any, name: str) -> str:
    """Return the name of a time zone; raise QueueError for one that this machine does not know."""
    try:
        if isinstance(value, str) and len(value) <= ZONE_LENGTH:
            return ZoneInfo(value).key
    except (OSError, ValueError, LookupError):
        # A directory, a path that leads elsewhere, or no such name.
        pass
    raise QueueError(
        f"{name} is {value!r:.80}, no time zone that is known here: write one as 'Europe/Berlin'."
    )
