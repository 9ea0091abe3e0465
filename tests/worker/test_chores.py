"""Expired leases are ended, and old jobs deleted. The rows are moved, not the clock."""

from unittest import mock, skipUnless

from django.db import OperationalError, connection
from django.test import TestCase, TransactionTestCase, override_settings

from django_nobroker import Queue, sql, transitions
from django_nobroker.clock import Ahead
from django_nobroker.models import Job
from django_nobroker.worker import maintenance
from django_nobroker.worker.runtime.connection import Unreachable
from tests.rows import HOUR, age, alter, expire, seen_expired
from tests.work import Quiet, fresh, states, work
from tests.workbench import Bench


class ReapTests(Quiet, TestCase):
    def expired(self, count=3, queue="default"):
        queue = Queue(queue)
        queue.enqueue_many(range(count))
        jobs = queue.lease(count)
        expire(*jobs)
        return jobs

    def test_others_that_expired(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        for job in jobs:
            job = fresh(job)
            self.assertEqual((job.state, job.attempts, job.lease_losses), ("ready", 1, 1))
            self.assertIn("lease expired, held by", job.last_error)
        self.assertEqual(bench.returns, 1)

    @mock.patch.object(maintenance, "BUDGET", -1.0)
    def test_a_batch_even_when_the_time_for_it_is_over(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_not_before_it_has_been_in_touch_for_a_whole_lease(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch(seconds=5)
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)

    @skipUnless(sql.dialect(connection).has_single_writer, "others have more than one writer")
    def test_nor_at_once_if_a_transaction_may_have_kept_its_holder_from_renewing(self):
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

    def test_nor_after_it_has_been_stopped_itself(self):
        jobs = self.expired()
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.reap.answer_due_at -= HOUR
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)

    def test_by_workers_that_live_for_one_beat(self):
        jobs = self.expired()
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)
        self.assertTrue(all(fresh(job).expired_seen_at for job in jobs))
        seen_expired(*jobs, seconds=31)
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_what_was_noted_before_an_outage_proves_nothing_after_it(self):
        """Its holder may have been kept from renewing all the while."""
        [job] = self.expired(1)
        seen_expired(job, seconds=60)
        bench = Bench()
        down = mock.patch.object(
            transitions, "queues_with_expired", side_effect=OperationalError("gone")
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
    def test_each_queue_is_judged_by_its_own_timeout(self):
        """A process that stands still for 5 s says nothing about leases of 30 s."""
        [urgent], [job] = self.expired(1, "urgent"), self.expired(1)
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.reap.answer_due_at -= 5
        bench.maintenance.tick()
        self.assertEqual(states(urgent, job), ["leased", "ready"])

    @override_settings(NOBROKER={"QUEUES": {"urgent": {"VISIBILITY_TIMEOUT": 1}}})
    def test_a_queue_that_was_held_up_does_not_hold_up_the_others(self):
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

    def test_the_last_attempt_is_dead(self):
        [job] = self.expired(1)
        alter(job, attempts=job.max_attempts)
        bench = Bench()
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(job), ["dead"])
        self.assertIn("lease expired", fresh(job).failed_attempts.get().message)

    def test_only_of_the_queues_it_serves(self):
        jobs = self.expired()
        bench = Bench(queues=["other"])
        bench.be_in_touch()
        bench.maintenance.tick()
        self.assertEqual(states(*jobs), ["leased"] * 3)


class BurstTests(Quiet, TransactionTestCase):
    def test_a_worker_with_nothing_to_do_looks_once_before_it_ends(self):
        Queue().enqueue(1)
        job = Queue().lease_one()
        expire(job)
        work(print)
        self.assertIsNotNone(fresh(job).expired_seen_at)
        seen_expired(job, seconds=31)
        work(print)
        self.assertEqual(fresh(job).lease_losses, 1)


@override_settings(
    NOBROKER={
        "KEEP_DONE": 60,
        "QUEUES": {
            "long": {"KEEP_DONE": None},
            "dead": {"KEEP_DEAD": 60},
            "short": {"KEEP_DONE": 0},
        },
    }
)
class PruneTests(Quiet, TestCase):
    def settled(self, name, state):
        [job] = Queue(name).enqueue_many([1])
        alter(job, state=state, finished_at=Ahead(0))
        return job

    def test_what_has_been_kept_for_its_time(self):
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

    def test_nothing_before_its_time(self):
        jobs = [self.settled("a", "done"), self.settled("dead", "dead")]
        age(*jobs, seconds=30)
        Bench().maintenance.tick()
        self.assertEqual(states(*jobs), ["done", "dead"])

    def test_waiting_and_leased_jobs_never(self):
        ready = Queue("a").enqueue(1)
        leased = Queue("b").enqueue(1)
        Queue("b").lease_one()
        Bench().maintenance.tick()
        self.assertEqual(states(ready, leased), ["ready", "leased"])

    def test_more_than_a_batch_goes_on_at_the_next_beat(self):
        Queue("a").enqueue_many(range(1100))
        Job.objects.update(state="done", finished_at=Ahead(-3600))
        bench = Bench()
        for _ in range(3):
            bench.maintenance.tick()
        self.assertFalse(Job.objects.exists())
