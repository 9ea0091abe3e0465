"""The sums and percentiles of a task's attempts."""

from math import ceil

from django.test import SimpleTestCase, tag
from hypothesis import given
from hypothesis import strategies as st

from django_nobroker.values.task_counts import TaskCounts


class TaskCountsTests(SimpleTestCase):
    @tag("exhaustive")
    @given(st.lists(st.lists(st.floats(1e-5, 1e6), min_size=1), min_size=1, max_size=4))
    def test_percentiles_of_stored_and_summed_counts_are_within_13_percent(self, batches):
        total = TaskCounts()
        for batch in batches:
            counts = TaskCounts()
            for seconds in batch:
                counts.add_success(seconds)
            total.add(TaskCounts.from_row(*counts.as_row().values()))
        times = sorted(seconds for batch in batches for seconds in batch)
        for percentile in (50, 95):
            true = times[ceil(len(times) * percentile / 100) - 1]
            self.assertAlmostEqual(total.run_time(percentile), true, delta=0.13 * true)
        self.assertEqual((total.done, total.run_time(100)), (len(times), times[-1]))

    def test_failure_counts_in_the_total_time_but_not_in_percentiles(self):
        counts = TaskCounts()
        counts.add_failure(30)
        self.assertIsNone(counts.run_time(50))
        counts.add_success(0)
        self.assertEqual((counts.run_time(95), counts.run_seconds), (0, 30))

    def test_stored_buckets_keep_their_meaning(self):
        counts = TaskCounts.from_row(3, 0, 0, 9.0, 8.0, '{"9":1,"-3":2}')
        self.assertEqual(counts.run_time(50), 0.5)
