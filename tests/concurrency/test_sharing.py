"""Two workers share what is slow: neither keeps jobs unstarted that the other could run."""

from collections import Counter

from django.test import tag

from .stage import ProcessTestCase


@tag("any-database")
class SharingTests(ProcessTestCase):
    nobroker = {}

    def two_workers(self, handler, *options):
        workers = [self.worker(handler, *options) for _ in range(2)]
        for worker in workers:
            self.wait_until_said(worker, "Ctrl-C stops it")
        return workers

    def test_slow_jobs_after_many_quick_ones_are_shared_between_workers(self):
        workers = self.two_workers("nap")
        # Each ends before the next look, so that neither worker ever seems to stand still.
        self.queue.enqueue_many([0] * 1000 + [0.15] * 20)
        self.wait_for_states(done=1020)
        shares = Counter(self.marks("napped"))
        self.assertEqual((len(shares), sum(shares.values())), (2, 20), shares)
        self.assertGreaterEqual(min(shares.values()), 5, shares)
        self.stop_all(workers)

    def test_no_job_waits_behind_endless_jobs(self):
        """Whichever worker they come to, and although each has slots that go on."""
        for concurrency, slow in ((1, 1), (4, 6)):
            with self.subTest(concurrency=concurrency):
                self.queue.enqueue_many(["quick"] * 300 + ["slow"] * slow + ["quick"] * 300)
                workers = self.two_workers("hang_if_told", "-c", concurrency)
                self.wait_for_states(done=600, leased=slow)
                self.mark("go")
                self.wait_for_states(done=600 + slow)
                self.stop_all(workers)
            self.queue.purge()
            (self.scene / "go").unlink()
