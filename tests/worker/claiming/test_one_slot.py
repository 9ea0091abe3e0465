"""A worker with one slot keeps the order of jobs when it releases those that it has prefetched."""

from unittest import mock

from django.test import TestCase

from django_nobroker import Queue
from django_nobroker.worker.jobs import claimed_jobs
from django_nobroker.worker.jobs.claimed import ClaimedJob
from django_nobroker.worker.queues.scans import LaneCache
from tests.support.work import DEADLINE
from tests.support.workbench import Bench

TAGS = ["locks"]


class OneSlotTests(TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(claimed_jobs, "WAIT_FOR_RELEASE", DEADLINE))
        Queue().enqueue_many(range(50))

    def prefetch(self, **options):
        """Start the first job, and return those that wait behind it."""
        self.bench = Bench(**options)
        self.jobs = self.bench.claimed_jobs
        self.bench.prefetch.ran(0.01)
        self.bench.prefetch.claimed(1)
        self.running, *waiting = self.bench.claimer.claim()
        self.running.begin()
        return waiting

    def release(self, withdrawn):
        self.bench.settle([(claimed,) for claimed in withdrawn])

    def claim(self):
        return [claimed.job.payload for claimed in self.bench.claimer.claim()]

    def test_nothing_is_claimed_until_withdrawn_jobs_are_released(self):
        waiting = self.prefetch()
        self.assertEqual(self.jobs.withdraw(), waiting)
        self.bench.finish(self.running)
        self.assertEqual(self.claim(), [])
        wakes = self.bench.wakes
        self.release(waiting)
        self.assertGreater(self.bench.wakes, wakes)
        self.assertEqual(self.claim()[:2], [1, 2])

    def test_released_jobs_are_found_without_a_scan(self):
        self.prefetch()
        self.release(self.jobs.withdraw())
        self.bench.finish(self.running)
        self.bench.lanes.reader.seen = None
        with mock.patch.object(LaneCache, "renew", return_value=None):
            self.assertEqual(self.claim()[:2], [1, 2])

    def test_claim_that_was_under_way_is_released_too(self):
        self.prefetch()

        def withdraw_meanwhile(has_room):
            self.release(self.jobs.withdraw())
            self.bench.finish(self.running)

        with (
            mock.patch.object(self.bench.claimer, "room", return_value=5),
            mock.patch.object(self.bench.context.admitter, "admit", withdraw_meanwhile),
        ):
            self.assertEqual(self.claim(), [])
        self.assertEqual(self.claim(), [])
        late = self.jobs.withdraw_overdue()
        self.assertEqual(len(late), 5)
        self.release(late)
        self.assertEqual(self.claim()[:2], [1, 2])

    def test_runner_cannot_start_a_job_behind_a_withdrawn_one(self):
        waiting = self.prefetch()
        with mock.patch.object(ClaimedJob, "end", autospec=True, side_effect=ClaimedJob.end) as end:
            self.jobs.withdraw()
        self.assertEqual([call.args[0] for call in end.mock_calls[:-1]], waiting[::-1])

    def test_job_that_cannot_be_released_does_not_stop_the_worker(self):
        self.prefetch()
        with mock.patch.object(claimed_jobs, "WAIT_FOR_RELEASE", 0):
            _locked, *others = self.jobs.withdraw()
        self.release(others)
        self.bench.finish(self.running)
        self.assertEqual(self.claim()[:2], [2, 3])

    def test_worker_with_more_slots_does_not_wait(self):
        self.prefetch(concurrency=2)
        self.jobs.withdraw()
        self.assertTrue(self.claim())
