"""Schedules at times of the test's choice."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db.models import DateTimeField, Value
from django.db.models.functions import Cast
from django.test import TestCase

from django_nobroker.models import Schedule, schedules
from django_nobroker.transitions import periodic, schedule_changes

DAY = timedelta(days=1)
YEAR = 365 * DAY


def at(month, day, hour=9):
    """Return a time in a year that hasn't come yet, and has 28 days in February."""
    return datetime(2041, month, day, hour, tzinfo=UTC)


class CalendarTestCase(TestCase):
    """For schedules, the database's time is `self.now`."""

    def setUp(self):
        self.now = at(1, 1)
        self.enterContext(mock.patch.object(schedules, "Now", self.now_in_sql))
        self.enterContext(
            mock.patch.object(schedule_changes, "database_time", lambda alias: self.now)
        )
        planned = schedule_changes._planned
        self.enterContext(
            mock.patch.object(
                schedule_changes, "_planned", lambda now, **columns: planned(self.now, **columns)
            )
        )

    def now_in_sql(self):
        # MySQL returns a bare parameter as text.
        return Cast(Value(self.now), DateTimeField())

    def take(self, now):
        """Return the slots that a worker enqueues at a time. Their jobs stay unfinished."""
        self.now = now
        jobs = []
        while due := list(Schedule.objects.with_last().filter(next_at__lte=now)):
            jobs += periodic.take_slots(due)
        return [job.scheduled_for for job in jobs]
