"""A queue that a person pauses: workers leave it alone at once, however busy they are."""

import math
import time

from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Queue, transitions
from tests.support.work import Background, Quiet, eventually, worker
from tests.support.workbench import Bench

TAGS = ["writes"]

# More than the worker can have done at the deadline.
MANY = 4_000


class ClaimTests(Quiet, TestCase):
    def test_pause_applies_despite_cached_lanes(self):
        Queue().enqueue_many(range(3))
        Queue("other").enqueue(1)
        bench = Bench()
        bench.claimer.claim()
        bench.claimer.lanes._cache._fresh_until = time.monotonic() + 3600
        transitions.pause("default", "default")
        bench.context.paused.read_at = -math.inf
        bench.finish(*bench.claimed_jobs.all())
        claimed = bench.claimer.claim() + bench.claimer.claim()
        self.assertEqual({one.job.queue for one in claimed}, {"other"})

    def test_a_queue_that_is_resumed_is_served_at_once(self):
        transitions.pause("default", "default")
        bench = Bench()
        Queue().enqueue(1)
        self.assertEqual(bench.claimer.claim(), [])
        transitions.resume("default", "default")
        bench.claimer.lanes.expire()
        self.assertEqual(len(bench.claimer.claim()), 1)


@tag("exhaustive", "locks")
class BusyTests(Quiet, TransactionTestCase):
    def test_busy_worker_obeys_pause_and_resume(self):
        queue = Queue()
        queue.enqueue_many(range(MANY))
        with Background(worker(lambda job: time.sleep(0.02), burst=False)) as up:
            eventually(lambda: queue.stats().done)
            transitions.pause("default", "default")
            eventually(lambda: self.is_still(queue))
            paused = queue.stats()
            self.assertGreater(paused.ready, 0)
            self.assertTrue(queue.enqueue("accepted").created)
            transitions.resume("default", "default")
            eventually(lambda: queue.stats().done > paused.done)
        self.assertIsNone(up.error)

    def is_still(self, queue):
        """Return whether nothing is leased, and nothing was for a while."""
        before = queue.stats()
        time.sleep(0.3)
        return not before.leased and queue.stats() == before
