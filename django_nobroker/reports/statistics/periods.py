"""The periods that the figures of queues and tasks cover, and their steps."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from django.utils import timezone


class Period(NamedTuple):
    """The last N steps of M minutes each, including the current one."""

    steps: int
    minutes: int

    @property
    def seconds(self) -> int:
        """The length of the whole period."""
        return self.steps * self.minutes * 60

    def edges(self, now: datetime) -> list[datetime]:
        """Return the start of each step and the end of the last, as round as possible locally."""
        last = now.replace(minute=now.minute - now.minute % self.minutes, second=0, microsecond=0)
        if hours := self.minutes // 60:
            last -= timedelta(hours=timezone.localtime(last).hour % hours)
        step = timedelta(minutes=self.minutes)
        return [last + step * place for place in range(1 - self.steps, 2)]


HOUR = Period(60, 1)
DAY = Period(24, 60)
WEEK = Period(56, 180)
# Only for queues, because the minutes of tasks aren't kept for a day.
DAY_IN_QUARTER_HOURS = Period(96, 15)
