"""The rule for slow tasks, on minutes of known run times, and the search for them."""

import random
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.test import SimpleTestCase, TestCase, tag

from django_nobroker.reports.health import slowdowns
from django_nobroker.reports.health.slowdowns import Step, slow_from
from django_nobroker.values.task_counts import TaskCounts
from tests.support.reports import count_attempts

TAGS = {"pages"}
NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)


def steps(counts):
    return [Step(NOW + timedelta(minutes=at), one) for at, one in enumerate(counts, -len(counts))]


def slow(minutes):
    """Each minute is a list of run times."""
    counts = [TaskCounts() for _ in minutes]
    for one, times in zip(counts, minutes, strict=True):
        for seconds in times:
            one.add_success(seconds)
    return slow_from(steps(counts))


class SlowTests(SimpleTestCase):
    def test_slowdown_is_found_with_its_start_until_it_ends(self):
        minutes = [[0.09, 0.11, 0.14]] * 20 + [[0.27, 0.31, 0.4]] * 10
        self.assertEqual(slow(minutes), 20)
        self.assertIsNone(slow(minutes + minutes[:2]))

    def test_slowdown_of_just_over_a_tenth_of_a_second_is_found(self):
        self.assertEqual(slow([[0.001] * 50, [0.115] * 50]), 1)

    def test_small_changes_and_single_jobs_are_no_incident(self):
        for before, after in ((1, [1.4] * 50), (0.02, [0.09] * 50), (1, [900]), (3, [1] * 50)):
            self.assertIsNone(slow([[before] * 50, after]))

    @tag("lengthy")
    def test_rare_task_whose_run_time_varies_is_no_incident(self):
        chance = random.Random(1)
        for _ in range(500):
            runs = range(chance.randint(0, 60))
            self.assertIsNone(slow([[chance.lognormvariate(0, 1.5)] for _ in runs]))


class SearchTests(TestCase):
    @tag("exhaustive")
    def test_doubling_is_found_at_any_time_of_the_last_day(self):
        now = datetime.now(UTC).replace(minute=30)
        changes = (2, 15, 45, 150, 400, 800, 1300)
        ages = {2800, 2000, 1500, 0, *changes}
        for change in changes:
            for age in ages:
                times = [2.1 if age <= change else 1] * (200 if age > 1400 else 20)
                count_attempts(f"shop.since{change}", done=times, at=now - timedelta(minutes=age))
        found = {slowdown.task for slowdown in slowdowns.find("default", now)}
        self.assertEqual(found, {f"shop.since{change}" for change in changes})

    def test_histograms_of_steady_tasks_are_not_read(self):
        now = datetime.now(UTC).replace(minute=30)
        for age in (600, 30, 0):
            count_attempts("shop.steady", done=[1, 2] * 10, at=now - timedelta(minutes=age))
        with mock.patch.object(TaskCounts, "from_row", side_effect=AssertionError):
            self.assertEqual(slowdowns.find("default", now), [])
