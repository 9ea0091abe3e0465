"""The periods and steps of a task's figures."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise

from django.test import TestCase, tag
from django.utils import timezone

from django_nobroker.admin.display.task_charts import Interval, charted
from django_nobroker.reports.statistics import task_stats
from django_nobroker.reports.statistics.periods import DAY, HOUR, WEEK
from django_nobroker.values.task_counts import TaskCounts
from tests.support.reports import count_attempts

# A few hours after the clocks have changed in Berlin. In the future, so that no row is too old.
SPRING = datetime(2126, 3, 31, 9, 7, tzinfo=UTC)
AUTUMN = datetime(2126, 10, 27, 9, 7, tzinfo=UTC)


class PeriodTests(TestCase):
    @tag("exhaustive")
    def test_each_attempt_is_in_its_own_step_in_any_time_zone(self):
        ends = [AUTUMN - timedelta(minutes=ago**3 // 3) for ago in range(42)]
        for end in ends:
            count_attempts("a", done=[1], at=end)

        def between(start, end):
            return sum(start <= one < end for one in ends)

        for zone in ("UTC", "Europe/Berlin", "Asia/Kathmandu"):
            for period in (HOUR, DAY, WEEK):
                with self.subTest(zone=zone, period=period), timezone.override(zone):
                    tasks, edges, _ = task_stats.report("default", period, now=AUTUMN)
                    self.assertTrue(edges[-2] <= AUTUMN < edges[-1])
                    steps = [between(*pair) for pair in pairwise(edges)]
                    self.assertEqual([step.done for step in tasks["a"].steps], steps)
                    earlier = edges[0] - timedelta(seconds=period.seconds)
                    self.assertEqual(tasks["a"].before.done, between(earlier, edges[0]))

    def test_attempt_counts_if_the_clock_of_the_database_is_ahead(self):
        count_attempts("a", failed=1, at=AUTUMN + timedelta(minutes=3))
        report = task_stats.report("default", HOUR, now=AUTUMN)
        self.assertEqual(report.tasks["a"].steps[-1].failed, 1)

    @timezone.override("Europe/Berlin")
    def test_labels_differ_when_the_clocks_change(self):
        for now in (SPRING, AUTUMN):
            edges = task_stats.report("default", DAY, now=now).edges
            self.assertEqual(len({timezone.localtime(one).tzname() for one in edges}), 2)
            table = charted([Interval(*pair, TaskCounts()) for pair in pairwise(edges)])["table"]
            self.assertEqual(len({label for label, _ in table}), 24)

    @timezone.override("Europe/Berlin")
    def test_steps_of_a_week_begin_at_round_local_times(self):
        for now in (SPRING, AUTUMN):
            edges = task_stats.report("default", WEEK, now=now + timedelta(weeks=2)).edges
            self.assertEqual({timezone.localtime(one).hour % 3 for one in edges}, {0})
