"""The rules for failing and slow tasks, on minutes of known attempts."""

import random
from datetime import UTC, datetime, timedelta

from django.test import SimpleTestCase

from django_nobroker.reports.health.incidents import Step, failing_from, slow_from
from django_nobroker.values.task_counts import TaskCounts

NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)


def steps(counts):
    return [Step(NOW + timedelta(minutes=at), one) for at, one in enumerate(counts, -len(counts))]


def failing(minutes, now=NOW):
    """Each minute is (done, failed) or (done, failed, dead)."""
    return failing_from(steps([TaskCounts(*one) for one in minutes]), now)


def slow(minutes):
    """Each minute is a list of run times."""
    counts = [TaskCounts() for _ in minutes]
    for one, times in zip(counts, minutes, strict=True):
        for seconds in times:
            one.add_success(seconds)
    return slow_from(steps(counts))


class FailingTests(SimpleTestCase):
    def test_outage_begins_after_stray_failures_and_earlier_outages(self):
        self.assertEqual(failing([(2, 1), (2, 0), (0, 9), (1, 9)]), 2)
        self.assertEqual(failing([(0, 500), *[(20, 0)] * 5, (0, 9)]), 6)

    def test_new_failures_do_not_continue_an_outage_that_has_ended(self):
        for successes in (5, 40, 400):
            self.assertIsNone(failing([(0, 60), (successes, 0), (0, 1)]))
            self.assertEqual(failing([(0, 60), (successes, 0), (0, 9)]), 2)
        night = Step(NOW - timedelta(hours=12), TaskCounts(40, 60))
        self.assertEqual(failing_from([night, Step(NOW, TaskCounts(0, 9))], NOW), 1)

    def test_partial_outage_is_one_incident(self):
        self.assertEqual(failing([(0, 2), (2, 0), (2, 0)] * 20), 0)
        hours = [Step(NOW - timedelta(hours=back), TaskCounts(50, 50)) for back in (2, 1, 0)]
        self.assertEqual(failing_from(hours, NOW), 0)

    def test_retries_far_apart_are_one_incident(self):
        self.assertEqual(failing([(5, 0), (0, 1), (0, 1), (0, 1)]), 1)

    def test_occasional_failures_are_no_incident(self):
        self.assertIsNone(failing([(970, 30, 1)] * 60))
        self.assertIsNone(failing([(9, 0), (0, 2)]))

    def test_incident_ends_with_enough_successes_or_time(self):
        self.assertIsNone(failing([(0, 90), (5, 0)]))
        self.assertEqual(failing([(0, 90), (1, 0)]), 0)
        self.assertIsNone(failing([(0, 90), (1, 0)], NOW + timedelta(hours=1)))

    def test_rare_task_fails_from_its_death_until_its_next_success(self):
        self.assertEqual(failing([(1, 0), (0, 1, 1)], NOW + timedelta(hours=9)), 1)
        self.assertIsNone(failing([(0, 1, 1), (1, 0)]))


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

    def test_rare_task_whose_run_time_varies_is_no_incident(self):
        chance = random.Random(1)
        for _ in range(500):
            runs = range(chance.randint(0, 60))
            self.assertIsNone(slow([[chance.lognormvariate(0, 1.5)] for _ in runs]))
