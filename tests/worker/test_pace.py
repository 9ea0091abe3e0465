"""How far ahead a worker leases: far for quick handlers, not at all for slow ones."""

from django.test import SimpleTestCase

from django_nobroker.worker.claimed import GROWTH, MAX_PREFETCH, PREFETCH_SECONDS, Pace


class PaceTests(SimpleTestCase):
    def pace(self, concurrency=1, claimed=MAX_PREFETCH):
        pace = Pace(concurrency)
        pace.claimed(claimed)
        return pace

    def test_nothing_ahead_before_anything_is_known(self):
        self.assertEqual(self.pace().prefetch(), 0)

    def test_quick_handlers_are_leased_far_ahead(self):
        pace = self.pace()
        pace.ran(0.00001)
        self.assertEqual(pace.prefetch(), MAX_PREFETCH)

    def test_no_more_than_a_tenth_of_a_second_of_work(self):
        pace = self.pace(concurrency=4)
        pace.ran(0.01)
        self.assertEqual(pace.prefetch(), round(4 * PREFETCH_SECONDS / 0.01))

    def test_slow_handlers_have_nothing_ahead(self):
        pace = self.pace()
        pace.ran(0.5)
        self.assertEqual(pace.prefetch(), 0)

    def test_one_slow_job_is_believed_at_once(self):
        pace = self.pace()
        for _ in range(100):
            pace.ran(0.0001)
        pace.ran(1.0)
        self.assertEqual(pace.prefetch(), 0)

    def test_quick_jobs_are_believed_by_and_by(self):
        pace = self.pace()
        pace.ran(1.0)
        pace.ran(0.0001)
        self.assertEqual(pace.prefetch(), 0)
        for _ in range(100):
            pace.ran(0.0001)
        self.assertGreater(pace.prefetch(), 100)

    def test_a_claim_grows_step_by_step(self):
        pace = self.pace(claimed=1)
        pace.ran(0.00001)
        self.assertEqual(pace.prefetch(), GROWTH)
        pace.claimed(GROWTH)
        self.assertEqual(pace.prefetch(), GROWTH * GROWTH)

    def test_slots_are_no_reason_to_have_slow_ones_wait(self):
        pace = self.pace(concurrency=64)
        pace.ran(PREFETCH_SECONDS * 1.5)
        self.assertEqual(pace.prefetch(), 0)

    def test_from_few_again_when_some_waited_longer_than_was_thought(self):
        pace = self.pace()
        pace.ran(0.00001)
        pace.reset()
        self.assertEqual(pace.prefetch(), 0)
        pace.claimed(1)
        self.assertEqual(pace.prefetch(), GROWTH)

    def test_a_handler_that_takes_no_time_at_all(self):
        pace = self.pace()
        pace.ran(0.0)
        self.assertEqual(pace.prefetch(), MAX_PREFETCH)
