"""The activity in each step, empty ones included."""

from datetime import UTC, datetime, timedelta

from django.test import SimpleTestCase, TestCase

from django_nobroker.models import Minute
from django_nobroker.reports.statistics import activity
from django_nobroker.reports.statistics.activity import Activity
from django_nobroker.reports.statistics.periods import DAY_IN_QUARTER_HOURS, HOUR
from tests.support.reports import minute


class PeriodTests(TestCase):
    def test_hour_has_a_step_for_each_minute(self):
        written = minute(back=10, done=3, failed=1, wait_seconds=8.0, run_seconds=2.0)
        steps = activity.of_queue("default", "mail", HOUR)
        self.assertEqual(len(steps), 60)
        [busy] = [step for step in steps if step.done]
        self.assertEqual((busy.begins, busy.done, busy.failed), (written.minute, 3, 1))
        self.assertEqual((busy.mean_wait, busy.mean_run), (2.0, 0.5))
        begins = [step.begins for step in steps]
        self.assertEqual(begins, [begins[0] + timedelta(minutes=number) for number in range(60)])

    def test_day_has_a_step_for_each_quarter_hour(self):
        last = minute(done=1).minute
        Minute.objects.bulk_create(
            Minute(queue="mail", minute=last - timedelta(minutes=back), done=1)
            for back in range(1, 24 * 60 - 15)
        )
        steps = activity.of_queue("default", "mail", DAY_IN_QUARTER_HOURS)
        self.assertEqual({step.begins.minute for step in steps}, {0, 15, 30, 45})
        self.assertEqual(sum(step.done for step in steps), 24 * 60 - 15)
        self.assertEqual([step.done for step in steps[1:-1]], [15] * 94)

    def test_older_minutes_and_other_queues_are_excluded(self):
        minute(back=61, done=1)
        minute("other", done=1)
        steps = activity.of_queue("default", "mail", HOUR)
        self.assertEqual((len(steps), activity.total(steps).done), (60, 0))

    def test_minutes_in_the_future_are_ignored(self):
        minute(back=-5, done=1)
        minute(back=1, done=2)
        steps = activity.of_queue("default", "mail", HOUR)
        self.assertEqual(activity.total(steps).done, 2)

    def test_all_queues_are_read_in_one_query(self):
        for queue in ("a", "b"):
            minute(queue, done=1)
        with self.assertNumQueries(1):
            self.assertEqual(set(activity.of_all("default", HOUR)), {"a", "b"})


class MeanTests(SimpleTestCase):
    def test_mean_of_no_jobs_is_none(self):
        self.assertIsNone(Activity(datetime.now(UTC)).mean_wait)
        self.assertIsNone(activity.total([]).mean_run)
