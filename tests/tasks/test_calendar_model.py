"""Random calendar schedules, outages, pauses and changes have the slots that dateutil computes."""

import os
import random
from datetime import UTC, datetime, timedelta
from itertools import count
from zoneinfo import ZoneInfo

from dateutil.relativedelta import relativedelta
from django.test import tag

from django_nobroker import Job, schedule
from django_nobroker.models import Schedule
from django_nobroker.transitions import schedule_changes
from tests.support import IS_FULL
from tests.support.calendars import DAY, YEAR, CalendarTestCase

SEEDS = int(os.environ.get("CALENDAR_SEEDS", 100 if IS_FULL else 20))
FIRST_SEED = int(os.environ.get("CALENDAR_FIRST_SEED", 1))
# Their clocks change at night, at midnight, by half an hour, and never.
ZONES = ("Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe", "UTC")
LENGTHS = {"days": DAY, "weeks": 7 * DAY, "months": 30 * DAY, "years": YEAR}
SECOND = timedelta(seconds=1)


class Model:
    """One schedule, and the slots that the reference promises for it."""

    def __init__(self, test, seed):
        self.test = test
        self.random = random.Random(seed)
        self.unit = self.random.choice([*LENGTHS, "months"])
        self.length = LENGTHS[self.unit]
        test.now = datetime(2040, 1, 1, tzinfo=UTC) + self.random.randrange(366) * DAY
        self.is_paused = False
        # The slots up to this time have run, or never will.
        self.settled = test.now
        self.choose_rhythm()
        self.end = None
        self.catch_up = self.random.choice([None, 2 * self.length, 60 * YEAR])
        self.put()

    def choose_rhythm(self):
        self.number = self.random.choice([1, 1, 2, 3])
        self.zone = ZoneInfo(self.random.choice(ZONES))
        day = (self.test.now + self.random.uniform(-9, 2) * self.length).astimezone(self.zone)
        if self.unit in ("months", "years"):
            day += relativedelta(day=self.random.choice([1, 29, 30, 31]))
        hour = self.random.choice([0, 1, 2, 23])
        self.start = day.replace(hour=hour, minute=15, second=0, microsecond=0).astimezone(UTC)

    def put(self):
        schedule(
            "plan",
            queue="q",
            every=f"{self.number} {self.unit}",
            start=self.start,
            end=self.end,
            timezone=self.zone,
            catch_up=self.catch_up,
            overlap=True,
        )

    def slots_after(self, instant):
        local = self.start.astimezone(self.zone)
        for index in count():
            step = relativedelta(**{self.unit: index * self.number})
            slot = (local + step).astimezone(UTC) if index else self.start
            if self.end and slot >= self.end:
                return
            if slot > instant:
                yield slot

    def owed(self):
        slots = []
        for slot in self.slots_after(self.settled):
            if slot > self.test.now or self.is_paused:
                break
            slots.append(slot)
        return slots

    def work(self):
        now = self.test.now
        owed = self.owed()
        covered = [slot for slot in owed if self.catch_up and now - slot <= self.catch_up]
        self.test.assertEqual(self.test.take(now), covered or owed[-1:])
        self.settled = now
        following = None if self.is_paused else next(self.slots_after(now), None)
        self.test.assertEqual(Schedule.objects.get().next_at, following)
        # Otherwise, a job's key would hide that its slot is taken twice.
        Job.objects.all().delete()

    def outage(self):
        self.test.now += self.random.uniform(0, 6) * self.length

    def reach_next_slot(self):
        slot = next(self.slots_after(self.test.now), self.test.now)
        self.test.now = max(self.test.now, slot + self.random.choice([-1, 0, 1]) * SECOND)
        self.work()

    def pause_or_resume(self):
        change = schedule_changes.resume_schedule
        if not self.is_paused:
            change = schedule_changes.pause_schedule
        change("default", "plan")
        self.is_paused = not self.is_paused
        self.settled = self.test.now

    def change(self):
        owed = self.owed()
        before = (self.number, self.start)
        if self.random.random() < 0.4:
            self.choose_rhythm()
        else:
            self.end = None
            soon = self.test.now + self.random.uniform(-2, 6) * self.length
            self.end = self.random.choice([None, next(self.slots_after(soon))])
        self.put()
        keeps_slots = self.catch_up or before == (self.number, self.start)
        self.settled = owed[0] - SECOND if owed and keeps_slots else self.test.now
        if next(self.slots_after(self.settled), None) is None:
            self.settled = self.test.now

    def play(self, steps):
        actions = [self.reach_next_slot, self.outage, self.work, self.change] * 3
        for action in self.random.choices([*actions, self.put, self.pause_or_resume], k=steps):
            action()
        self.work()


class ModelTests(CalendarTestCase):
    def test_short_history_has_one_job_for_each_slot(self):
        Model(self, seed=0).play(15)

    @tag("lengthy")
    def test_histories_have_one_job_for_each_slot(self):
        for seed in range(FIRST_SEED, FIRST_SEED + SEEDS):
            with self.subTest(seed=seed):
                Schedule.objects.all().delete()
                Job.objects.all().delete()
                Model(self, seed).play(30)
