"""Expired leases are ended, and old jobs deleted. The rows are moved, not the clock."""

from datetime import timedelta
from unittest import mock

from django.db import OperationalError
from django.test import TestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job
from django_nobroker.worker.connections.own.connection import Unreachable
from django_nobroker.worker.maintenance import reaping
from tests.support.rows import HOUR, age, alter, expire, seen_expired
from tests.support.work import Quiet, fresh, states, work
from tests.support.workbench import Bench

TAGS = ["inserts", "writes"]


class ReapTests(Quiet, TestCase):
    def expired(self, count=3, queue="default"):
        queue = Queue(queue)
        queue.enqueue_many(range(count))
        jobs = queue.lease(count)
        expire(*jobs)
        return jobs

    def test_expired_leases_of_other_workers_are_reaped(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        for job in jobs:
            job = fresh(job)
            self.assertEqual((job.state, job.attempts, job.lease_losses), ("ready", 1, 1))
            self.assertIn("lease expired, held by", job.last_error)
        self.assertEqual(bench.returns, 1)

    @mock.patch.object(reaping, "BUDGET", -1.0)
    def test_one_batch_is_reaped_even_without_time_budget(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_new_worker_waits_one_visibility_timeout_before_reaping(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch(seconds=5)
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)

    def test_worker_that_starts_during_a_lock_leaves_holders_a_whole_timeout(self):
        [job] = self.expired(1)
        reap, started = Bench().maintenance.reap, reaping.monotonic()

        def state_at(seconds):
            with mock.patch.object(reaping, "monotonic", return_value=started + seconds):
                reap.run()
            return fresh(job).state

        state_at(0)
        seen_expired(job, seconds=8)
        # Its first heartbeat has waited for 25 seconds.
        self.assertEqual([*map(state_at, (25, 33, 54, 56))], ["leased"] * 3 + ["ready"])

    def test_reaping_waits_because_a_lock_may_have_blocked_renewal(self):
        bench = Bench()
        bench.be_in_touch()
        [job] = self.expired(1)
        bench.maintenance.tick()
        self.assertEqual(states(job), ["leased"])
        # A quarter of a visibility timeout later.
        seen_expired(job, seconds=8)
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(states(job), ["ready"])

    def test_report_of_progress_restarts_the_wait(self):
        bench = Bench()
        bench.be_in_touch()
        [job] = self.expired(1)
        seen_expired(job, seconds=8)
        job.set_progress(0.5)
        bench.maintenance.tick()
        self.assertEqual(states(job), ["leased"])

    def test_suspended_worker_does_not_reap_on_resuming(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.reap.answer_due_at -= HOUR
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)

    def test_short_lived_workers_reap_leases_noted_earlier(self):
        jobs = self.expired()
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)
        self.assertTrue(all(fresh(job).expired_seen_at for job in jobs))
        seen_expired(*jobs, seconds=31)
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_expiry_noted_before_an_outage_is_not_reaped_after_it(self):
        """Its holder may have been kept from renewing all the while."""
        [job] = self.expired(1)
        seen_expired(job, seconds=60)
        bench = Bench()
        down = mock.patch.object(
            transitions.reaping, "pending", side_effect=OperationalError("gone")
        )
        with down, mock.patch.object(bench.maintenance.db, "run", self.unreachable()):
            bench.maintenance.tick()
        for _ in range(2):
            bench.make_due()
            bench.maintenance.tick()
            self.assertEqual(states(job), ["leased"])
        bench.maintenance.reap.outage_ended[30.0] -= 30
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(states(job), ["ready"])

    def unreachable(self):
        """Return what a link does when the database is gone, without dropping this connection."""

        def run(work):
            try:
                return work()
            except OperationalError as error:
                raise Unreachable from error

        return run

    @override_settings(NOBROKER={"QUEUES": {"urgent": {"VISIBILITY_TIMEOUT": 1}}})
    def test_outage_is_judged_by_each_queues_own_timeout(self):
        """A process that stands still for 5 s says nothing about leases of 30 s."""
        [urgent], [job] = self.expired(1, "urgent"), self.expired(1)
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.reap.answer_due_at -= 5
        bench.maintenance.tick()
        self.assertEqual(states(urgent, job), ["leased", "ready"])

    @override_settings(NOBROKER={"QUEUES": {"urgent": {"VISIBILITY_TIMEOUT": 1}}})
    def test_delayed_reap_of_one_queue_does_not_block_others(self):
        [urgent], [job] = self.expired(1, "urgent"), self.expired(1)
        bench = Bench()
        bench.be_in_touch()
        reap = transitions.reap

        def held_up(*args, queues, **kwargs):
            if queues == ["urgent"]:
                raise transitions.HeldUp
            return reap(*args, queues=queues, **kwargs)

        with mock.patch.object(transitions, "reap", held_up):
            bench.maintenance.tick()
        self.assertEqual(states(urgent, job), ["leased", "ready"])

    def test_expired_last_attempt_becomes_a_dead_letter(self):
        [job] = self.expired(1)
        alter(job, attempts=job.max_attempts)
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(job), ["dead"])
        self.assertIn("lease expired", fresh(job).failed_attempts.get().message)

    def test_only_served_queues_are_reaped(self):
        jobs = self.expired()
        bench = Bench(queues=["other"])
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)


@tag("exhaustive")
class BurstTests(Quiet, TransactionTestCase):
    def test_idle_burst_worker_checks_expired_leases_before_exiting(self):
        Queue().enqueue(1)
        job = Queue().lease_one()
        expire(job)
        work(print)
        self.assertIsNotNone(fresh(job).expired_seen_at)
        seen_expired(job, seconds=31)
        work(print)
        self.assertEqual(fresh(job).lease_losses, 1)


@tag("exhaustive")
@override_settings(
    NOBROKER={
        "KEEP_DONE": timedelta(minutes=1),
        "QUEUES": {
            "long": {"KEEP_DONE": None},
            "dead": {"KEEP_DEAD": timedelta(minutes=1)},
            "short": {"KEEP_DONE": 0},
        },
    }
)
class PruneTests(Quiet, TestCase):
    def settled(self, name, state):
        [job] = Queue(name).enqueue_many([1])
        alter(job, state=state, finished_at=Ahead(0))
        return job

    def test_jobs_past_their_retention_are_pruned(self):
        cases = {
            ("a", "done"): None,
            ("a", "cancelled"): None,
            ("a", "dead"): "dead",
            ("long", "done"): "done",
            ("long", "dead"): "dead",
            ("dead", "dead"): None,
            ("dead", "done"): None,
        }
        jobs = [self.settled(*case) for case in cases]
        age(*jobs, seconds=3600)
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), list(cases.values()))

    def test_jobs_within_their_retention_are_kept(self):
        jobs = [self.settled("a", "done"), self.settled("dead", "dead")]
        age(*jobs, seconds=30)
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["done", "dead"])

    def test_ready_and_leased_jobs_are_never_pruned(self):
        ready = Queue("a").enqueue(1)
        leased = Queue("b").enqueue(1)
        Queue("b").lease_one()
        Bench().maintenance.tick()
        self.assertEqual(states(ready, leased), ["ready", "leased"])

    def test_pruning_continues_at_the_next_tick(self):
        Queue("a").enqueue_many(range(1100))
        Job.objects.update(state="done", finished_at=Ahead(-3600))
        bench = Bench()
        for _ in range(3):
            bench.maintenance.tick()
        self.assertFalse(Job.objects.exists())
