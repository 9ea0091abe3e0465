"""A worker prefetches many jobs for fast handlers, and none for slow ones."""

from django.test import SimpleTestCase

from django_nobroker.worker.jobs.claimed_jobs import GROWTH, MAX_BATCH, PREFETCH_SECONDS, Prefetch


class PrefetchTests(SimpleTestCase):
    def prefetch(self, concurrency=1, claimed=MAX_BATCH):
        prefetch = Prefetch(concurrency)
        prefetch.claimed(claimed)
        return prefetch

    def test_nothing_is_prefetched_before_the_first_job_ends(self):
        self.assertEqual(self.prefetch().count(), 0)

    def test_quick_handlers_get_a_large_prefetch(self):
        prefetch = self.prefetch()
        prefetch.ran(0.00001)
        self.assertEqual(prefetch.count(), MAX_BATCH)

    def test_prefetch_is_at_most_a_tenth_of_a_second_of_work(self):
        prefetch = self.prefetch(concurrency=4)
        prefetch.ran(0.01)
        self.assertEqual(prefetch.count(), round(4 * PREFETCH_SECONDS / 0.01))

    def test_slow_handlers_get_no_prefetch(self):
        prefetch = self.prefetch()
        prefetch.ran(0.5)
        self.assertEqual(prefetch.count(), 0)

    def test_one_slow_job_stops_prefetching(self):
        prefetch = self.prefetch()
        for _ in range(100):
            prefetch.ran(0.0001)
        prefetch.ran(1.0)
        self.assertEqual(prefetch.count(), 0)

    def test_one_slow_job_among_many_slots_only_reduces_prefetching(self):
        prefetch = self.prefetch(concurrency=8)
        prefetch.ran(0.002)
        prefetch.ran(0.5)
        self.assertEqual(prefetch.count(), 12)

    def test_slow_jobs_in_several_slots_stop_prefetching(self):
        prefetch = self.prefetch(concurrency=8)
        for seconds in (0.002, 0.5, 0.5):
            prefetch.ran(seconds)
        self.assertEqual(prefetch.count(), 0)

    def test_quick_jobs_raise_the_prefetch_gradually(self):
        prefetch = self.prefetch()
        prefetch.ran(1.0)
        prefetch.ran(0.0001)
        self.assertEqual(prefetch.count(), 0)
        for _ in range(100):
            prefetch.ran(0.0001)
        self.assertGreater(prefetch.count(), 100)

    def test_a_claim_grows_step_by_step(self):
        prefetch = self.prefetch(claimed=1)
        prefetch.ran(0.00001)
        self.assertEqual(prefetch.count(), GROWTH)
        prefetch.claimed(GROWTH)
        self.assertEqual(prefetch.count(), GROWTH * GROWTH)

    def test_high_concurrency_does_not_prefetch_slow_jobs(self):
        prefetch = self.prefetch(concurrency=64)
        prefetch.ran(PREFETCH_SECONDS * 1.5)
        self.assertEqual(prefetch.count(), 0)

    def test_prefetch_restarts_small_after_jobs_waited_too_long(self):
        prefetch = self.prefetch()
        prefetch.ran(0.00001)
        prefetch.reset()
        self.assertEqual(prefetch.count(), 0)
        prefetch.claimed(1)
        self.assertEqual(prefetch.count(), GROWTH)

    def test_zero_duration_gives_the_maximum_prefetch(self):
        prefetch = self.prefetch()
        prefetch.ran(0.0)
        self.assertEqual(prefetch.count(), MAX_BATCH)
