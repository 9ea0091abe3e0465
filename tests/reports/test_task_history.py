"""The intervals of a task's charts."""

from datetime import UTC, datetime, timedelta

from django.test import SimpleTestCase, override_settings
from django.utils import timezone

from django_nobroker.admin.display.task_charts import charted
from django_nobroker.reports import task_history
from django_nobroker.reports.task_stats import FinishedJob, TaskReport

# A few hours after the clocks have changed in Berlin.
SPRING = datetime(2026, 3, 29, 9, 7, tzinfo=UTC)
AUTUMN = datetime(2026, 10, 25, 9, 7, tzinfo=UTC)


def intervals(now, hours, since=None):
    """Return the intervals of a task that finished a job every ten minutes."""
    ends = [now - timedelta(minutes=ago) for ago in range(0, 60 * hours, 10)]
    jobs = [FinishedJob(1, "done", 1, end, 1.0) for end in ends]
    return task_history.intervals(TaskReport({}, since, False, jobs), None, now)


@override_settings(TIME_ZONE="Europe/Berlin")
class IntervalTests(SimpleTestCase):
    def test_short_intervals_keep_their_length_when_the_clocks_change(self):
        for now in (SPRING, AUTUMN):
            found = intervals(now, 24)
            self.assertEqual({one.stats.counts["done"] for one in found[1:-1]}, {3})
            labels = {label for label, _ in charted(found, [""] * len(found))["table"]}
            self.assertEqual(len(labels), len(found))

    def test_long_intervals_keep_round_times_when_the_clocks_change(self):
        for now, jobs_in_change in ((SPRING, 12), (AUTUMN, 24)):
            found = intervals(now, 7 * 24)[1:-1]
            self.assertEqual({timezone.localtime(one.start).hour % 3 for one in found}, {0})
            self.assertEqual({one.stats.counts["done"] for one in found}, {18, jobs_in_change})

    def test_any_period_has_a_bounded_number_of_intervals_with_all_jobs(self):
        for hours in (1, 50, 3000):
            found = intervals(AUTUMN, hours)
            self.assertLessEqual(len(found), task_history.MOST_INTERVALS + 1)
            self.assertEqual(sum(one.stats.counts["done"] for one in found), 6 * hours)

    def test_no_interval_begins_before_the_covered_period(self):
        since = AUTUMN - timedelta(minutes=55, seconds=3)
        self.assertEqual(intervals(AUTUMN, 1, since)[0].start, since)
