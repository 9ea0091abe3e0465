"""The slots of schedules: the nights in which clocks change, and what is no schedule.

PERIODIC_YEAR=2026 compares the slots of that whole year with those of a clock that is watched.
"""

import os
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from unittest import mock
from zoneinfo import ZoneInfo

from django.test import SimpleTestCase, tag

from django_nobroker import QueueError
from django_nobroker.values.recurrence import (
    Times,
    checked_cron,
    checked_name,
    checked_timezone,
    key_of,
    slot_of,
    whole_seconds,
)

MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)
# A day before each change of the clocks, in 2026. Kathmandu never changes them.
CHANGES = {
    "Europe/Berlin": ("2026-03-28", "2026-10-24"),
    "America/New_York": ("2026-03-07", "2026-10-31"),
    "Australia/Lord_Howe": ("2026-04-04", "2026-10-03"),
    "America/St_Johns": ("2026-03-07", "2026-10-31"),
    "Africa/Casablanca": ("2026-02-14", "2026-03-21"),
    # Here midnight is skipped, and comes twice.
    "America/Santiago": ("2026-04-04", "2026-09-05"),
    "Asia/Gaza": ("2026-03-27", "2026-10-23"),
    "Asia/Kathmandu": ("2026-03-28",),
    "UTC": ("2026-12-30",),
}
BOUNDS = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 6))


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


def slots(times, start, end):
    """Return the slots from `start` to before `end`, each found from the one before."""
    found = []
    slot = times.after(start - timedelta(microseconds=1))
    while slot < end:
        found.append(slot)
        slot = times.after(slot)
    return found


def field(text, bounds):
    found = set()
    for part in text.split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("-")
        least, most = bounds if span == "*" else (int(first), int(last or first))
        found |= set(range(least, most + 1, int(step or 1)))
    return found


def walls(zone, start, days):
    """Return every minute from the one before `start`, with what a clock on the wall shows."""
    minutes = [start + n * MINUTE for n in range(-1, days * 1440)]
    return [(one, one.astimezone(ZoneInfo(zone)).replace(tzinfo=None)) for one in minutes]


def watched(cron, walls):
    """Find slots another way: watch that clock, minute by minute."""
    minutes, hours, days, months, weekdays = map(field, cron.split(), BOUNDS)

    def is_due(wall):
        is_time = wall.minute in minutes and wall.hour in hours and wall.month in months
        return is_time and wall.day in days and wall.isoweekday() % 7 in weekdays

    found, latest = [], walls[0][1]
    for instant, wall in walls[1:]:
        if cron.split()[1] == "*":
            new = [wall]
        else:
            # What it has not shown before: many minutes at once where the clock jumped ahead.
            new = [latest + MINUTE * n for n in range(1, (wall - latest) // MINUTE + 1)]
        if any(map(is_due, new)):
            found.append(instant)
        latest = max(latest, wall)
    return found


class ClockChangeTests(SimpleTestCase):
    def local(self, cron, zone, start, days=2):
        first = datetime.fromisoformat(start).replace(tzinfo=ZoneInfo(zone))
        found = slots(Times(cron=cron, timezone=zone), first, first + days * DAY)
        return [f"{slot.astimezone(ZoneInfo(zone)):%d %H:%M %z}" for slot in found]

    def test_a_time_that_does_not_exist_is_due_at_the_first_moment_after(self):
        for zone, start, expected in (
            ("Europe/Berlin", "2026-03-28", ["28 02:30 +0100", "29 03:00 +0200"]),
            ("America/New_York", "2026-03-07", ["07 02:30 -0500", "08 03:00 -0400"]),
            # Half an hour is skipped here, so 02:30 is the first moment after 02:15.
            ("Australia/Lord_Howe", "2026-10-03", ["03 02:15 +1030", "04 02:30 +1100"]),
            ("Asia/Kathmandu", "2026-03-28", ["28 02:30 +0545", "29 02:30 +0545"]),
        ):
            minute = 15 if "Lord" in zone else 30
            with self.subTest(zone=zone):
                self.assertEqual(self.local(f"{minute} 2 * * *", zone, start), expected)

    def test_a_time_that_comes_twice_is_due_once(self):
        for zone, start, cron, expected in (
            ("Europe/Berlin", "2026-10-24", "30 2 * * *", ["24 02:30 +0200", "25 02:30 +0200"]),
            ("America/New_York", "2026-10-31", "30 1 * * *", ["31 01:30 -0400", "01 01:30 -0400"]),
            (
                "Australia/Lord_Howe",
                "2026-04-04",
                "45 1 * * *",
                ["04 01:45 +1100", "05 01:45 +1100"],
            ),
        ):
            with self.subTest(zone=zone):
                self.assertEqual(self.local(cron, zone, start), expected)

    def test_a_worker_that_starts_in_the_second_pass_does_not_repeat_the_first(self):
        times = Times(cron="30 2 * * *", timezone="Europe/Berlin")
        # 02:10 for the second time.
        self.assertEqual(times.after(utc("2026-10-25 01:10")), utc("2026-10-26 01:30"))

    def test_quarter_hour_slots_stay_even_across_dst(self):
        for start in ("2026-03-28", "2026-10-24"):
            found = slots(
                Times(cron="*/15 * * * *", timezone="Europe/Berlin"),
                utc(start),
                utc(start) + 2 * DAY,
            )
            gaps = {later - slot for slot, later in pairwise(found)}
            self.assertEqual(gaps, {timedelta(minutes=15)})

    @tag("exhaustive")
    def test_slots_match_a_simulated_clock(self):
        crons = ("30 2 * * *", "*/20 1-3 * * *", "0 */2 * * *", "15 * * * *", "5 0,3 1 * *")
        year = os.environ.get("PERIODIC_YEAR")
        for zone, changes in CHANGES.items():
            for day, days in [(f"{year}-01-01", 365)] if year else [(day, 2) for day in changes]:
                clock = walls(zone, utc(day), days)
                for cron in crons:
                    with self.subTest(zone=zone, day=day, cron=cron):
                        found = slots(
                            Times(cron=cron, timezone=zone), utc(day), utc(day) + days * DAY
                        )
                        self.assertEqual(found, watched(cron, clock))


class SlotTests(SimpleTestCase):
    def test_every_counts_from_midnight_in_utc(self):
        times = Times(every=3600)
        self.assertEqual(times.after(utc("2026-10-25 00:59:59.9")), utc("2026-10-25 01:00"))
        self.assertEqual(times.after(utc("2026-10-25 01:00")), utc("2026-10-25 02:00"))

    def test_leap_day_slots_skip_other_years(self):
        leap = Times(cron="0 9 29 2 *")
        for now, expected in (
            ("2027-03-01", "2028"),
            ("2028-02-29 09:00", "2032"),
            ("2096-03-01", "2104"),
        ):
            self.assertEqual(leap.after(utc(now)), utc(f"{expected}-02-29 09:00"))

    def test_latest_missed_slot_is_found(self):
        first = utc("2026-06-01 12:00")
        for now, latest, missed in (
            ("2026-06-01 12:00:30", "2026-06-01 12:00", 0),
            ("2026-06-01 12:10:00", "2026-06-01 12:10", 10),
            ("2026-07-01 00:00:01", "2026-07-01 00:00", 1000),
        ):
            for times in (Times(cron="* * * * *"), Times(every=60)):
                with self.subTest(now=now, times=times):
                    self.assertEqual(times.latest(first, utc(now)), (utc(latest), missed))

    def test_latest_missed_slot_is_found_after_a_long_gap(self):
        times = Times(cron="* 9-17 * * 1-5")
        monday = utc("2026-06-01 09:00")
        self.assertEqual(
            times.latest(monday, utc("2026-06-07 23:00")), (utc("2026-06-05 17:59"), 1000)
        )

    def test_the_key_of_a_job_names_its_slot(self):
        slot = utc("2026-06-01 12:00:00.5")
        self.assertEqual(slot_of(key_of("a name 1", slot)), slot)
        self.assertLessEqual(len(key_of("x" * 128, slot)), 190)
        for key in (None, "", "order 2026-06-01", "nobroker.schedule:x soon"):
            self.assertIsNone(slot_of(key))


class CheckTests(SimpleTestCase):
    def refused(self, check, *values):
        for value in values:
            with self.subTest(value=value), self.assertRaises(QueueError) as caught:
                check(value, "x")
            yield str(caught.exception)

    def test_cron_expressions_are_validated(self):
        for text in ("0 7 * * 1-5", "*/5 * * * *", "0 0 L * *", "0 0 * * MON#1", "59 23 29 2 *"):
            self.assertEqual(checked_cron(text, "x"), text)
        bad = ("", None, 5, "@daily", "* * * *", "* * * * * *", "0 0 1 1 * 2026 x", "0 " * 200)
        for said in self.refused(checked_cron, *bad):
            self.assertIn("must have five fields, as in '0 7 * * 1-5'", said)
        unreadable = ("60 * * * *", "x * * * *", "*/0 * * * *", "61-1 * * * *", "* * * * 5#2/2")
        never = ("0 0 31 2 *", "0 0 31 4,6 *", "0 0 */40 * 5#5")
        for said in self.refused(checked_cron, *unreadable, *never):
            self.assertIn("not a valid cron expression", said)

    def test_ranges_wrap_around(self):
        for given, stored in {
            "0 9 * * SAT-SUN": "0 9 * * 6,0",
            "0 9 * * mon-sun": "0 9 * * 1-6,0",
            "0 9 * * 7-2": "0 9 * * 0-2",
            "0 9 * * 5-7": "0 9 * * 5-7",
            "0 12,22-6 * * *": "0 12,22-23,0-6 * * *",
            "0 21-5/2 * * *": "0 21,23,1,3,5 * * *",
            "55-5 0 28-3 NOV-FEB *": "55-59,0-5 0 28-31,1-3 11-12,1-2 *",
        }.items():
            with self.subTest(given):
                self.assertEqual(checked_cron(given, "x"), stored)

    def test_missing_cronsim_error_says_what_to_install(self):
        with mock.patch.dict("sys.modules", {"cronsim": None}):
            [said] = self.refused(checked_cron, "0 7 * * *")
        self.assertIn("pip install 'cronsim>=2.6'", said)

    def test_intervals_are_validated(self):
        for value, seconds in ((1, 1), (60.0, 60), (timedelta(hours=1), 3600)):
            self.assertEqual(whole_seconds(value, "x"), seconds)
        bad = (0, -5, 0.5, 1.5, True, "60", None, float("nan"), 2**31, timedelta(milliseconds=10))
        self.assertEqual(len(list(self.refused(whole_seconds, *bad))), len(bad))

    def test_time_zones_are_validated(self):
        self.assertEqual(checked_timezone("Europe/Berlin", "x"), "Europe/Berlin")
        bad = (
            "Europe/Berln",
            "",
            None,
            "../../etc/passwd",
            "/etc/localtime",
            "Europe",
            "\0",
            "é" * 65,
        )
        for said in self.refused(checked_timezone, *bad):
            self.assertIn("not a known time zone", said)

    def test_names_are_validated(self):
        self.assertEqual(checked_name("Nightly report, für alle"), "Nightly report, für alle")
        bad = ("", " x", "a\nb", "\0", "\ud800", None, 5, "x" * 129)
        self.assertEqual(
            len(list(self.refused(lambda value, _: checked_name(value), *bad))), len(bad)
        )
