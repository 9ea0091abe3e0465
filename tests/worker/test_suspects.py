"""A job that lost a lease is leased alone, and nothing beside it that a crash would take down."""

from django.test import TestCase

from django_nobroker import Queue, transitions
from tests.support.rows import alter
from tests.support.work import Quiet, fresh
from tests.support.workbench import Bench, end_attempt

TAGS = ["writes"]


class SuspectTests(Quiet, TestCase):
    """A job that lost a lease may be what takes workers down: it is leased alone."""

    def suspects(self, count, losses=1, attempts=None, max_attempts=21):
        jobs = Queue().enqueue_many(["suspect"] * count, max_attempts=max_attempts)
        for job in jobs:
            alter(job, lease_losses=losses, available_at="2020-01-01 00:00:00+00:00")
            alter(job, attempts=losses if attempts is None else attempts)
        return jobs

    def quick(self, **options):
        """Return a bench whose handlers are known to be quick: it would lease far ahead."""
        bench = Bench(**options)
        bench.prefetch.ran(0.00001)
        bench.prefetch._limit = 500
        return bench

    def test_jobs_with_lost_leases_run_one_at_a_time(self):
        self.suspects(3)
        bench = self.quick()
        for _ in range(3):
            [claimed] = bench.claimer.claim()
            self.assertTrue(claimed.job.lease_losses > 0)
            self.assertEqual(bench.claimer.claim(), [])
            bench.finish(claimed)
        self.assertEqual(bench.claimer.claim(), [])

    def test_no_other_job_is_claimed_with_an_isolated_job(self):
        self.suspects(1)
        Queue().enqueue_many(range(50))
        bench = self.quick()
        [suspect] = bench.claimer.claim()
        self.assertTrue(suspect.job.lease_losses > 0)
        end_attempt(bench.claimed_jobs, suspect)
        # It has returned and is not settled: a crash now would lose it a second time.
        self.assertEqual(bench.claimer.claim(), [])
        bench.finish(suspect)
        innocents = bench.claimer.claim()
        self.assertGreater(len(innocents), 1)
        self.assertFalse(any(claimed.job.lease_losses > 0 for claimed in innocents))

    def test_isolated_job_waits_until_other_jobs_are_settled(self):
        Queue().enqueue_many(range(2), priority=5)
        self.suspects(1)
        bench = self.quick()
        innocents = bench.claimer.claim()
        self.assertEqual([claimed.job.lease_losses > 0 for claimed in innocents], [False, False])
        for claimed in innocents:
            end_attempt(bench.claimed_jobs, claimed)
        self.assertEqual(bench.claimer.claim(), [])
        bench.finish(*innocents)
        self.assertEqual(
            [claimed.job.lease_losses > 0 for claimed in bench.claimer.claim()], [True]
        )

    def test_no_job_is_prefetched_beside_an_isolated_job(self):
        self.suspects(1)
        Queue().enqueue_many(range(50))
        bench = self.quick(concurrency=3)
        claimed = bench.claimer.claim()
        self.assertTrue(claimed[-1].job.lease_losses > 0)
        claimed += bench.claimer.claim()
        self.assertLessEqual(len(claimed), 3)
        self.assertLessEqual(len(bench.claimer.claim()), 3 - len(claimed))

    def claim_all(self, bench):
        return [claimed for _ in range(5) for claimed in bench.claimer.claim()]

    def test_jobs_restart_in_parallel_after_one_crash(self):
        self.suspects(3)
        self.assertEqual(len(self.claim_all(self.quick(concurrency=4))), 3)

    def test_jobs_with_attempts_to_spare_restart_in_parallel(self):
        self.suspects(2, losses=2, max_attempts=4)
        self.suspects(2, losses=4)
        self.assertEqual(len(self.claim_all(self.quick(concurrency=4))), 4)

    def test_retried_dead_letters_run_in_parallel(self):
        self.suspects(3, losses=21, attempts=0)
        self.assertEqual(len(self.claim_all(self.quick(concurrency=4))), 3)

    def test_job_waits_for_another_that_is_on_its_last_attempt(self):
        self.suspects(1, losses=2, max_attempts=3)
        self.suspects(1, losses=2)
        bench = self.quick(concurrency=4)
        [last] = self.claim_all(bench)
        bench.finish(last)
        self.assertEqual(len(self.claim_all(bench)), 1)

    def test_jobs_take_turns_on_their_last_attempt(self):
        self.suspects(2, losses=2, max_attempts=3)
        self.suspects(1, losses=3, max_attempts=4)
        self.assert_three_turns()

    def test_jobs_take_turns_after_five_crashes(self):
        self.suspects(3, losses=5)
        self.assert_three_turns()

    def assert_three_turns(self):
        bench = self.quick(concurrency=4)
        for _ in range(3):
            # A worker with --burst must not stop between them.
            self.assertTrue(bench.claimer.stop_conditions.has_due())
            [claimed] = self.claim_all(bench)
            bench.finish(claimed)

    def test_job_that_waits_for_its_turn_delays_no_other_job_or_worker(self):
        self.suspects(1)
        bench = self.quick(concurrency=4)
        self.claim_all(bench)
        [waiting], new = self.suspects(1, losses=2, max_attempts=3), Queue().enqueue("new")
        bench.claimer.lanes.expire()
        self.assertEqual([one.job.id for one in self.claim_all(bench)], [new.id])
        self.assertEqual([one.job.id for one in self.claim_all(self.quick())], [waiting.id])

    def test_expired_lease_counts_as_a_lease_loss(self):
        [job] = Queue().enqueue_many([1])
        bench = self.quick()
        bench.claimer.claim()
        alter(job, lease_expires_at="2020-01-01 00:00:00+00:00")
        transitions.reap("default", lambda name: Queue().options, in_touch=3600)
        self.assertEqual(fresh(job).lease_losses, 1)
