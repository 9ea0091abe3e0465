"""What depends on time: renewed, lost, shown, signed off. The rows are moved, not the clock."""

import time
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db import DataError
from django.test import TestCase

from django_nobroker import Queue, sql, transitions
from django_nobroker.clock import Ahead, Now
from django_nobroker.models import Job, Minute, WorkerProcess
from django_nobroker.reports.stats import is_gone
from django_nobroker.worker import maintenance
from django_nobroker.worker.runtime.connection import Unreachable
from tests.rows import HOUR, alter, expire, seen_expired
from tests.work import Quiet, fresh, states
from tests.workbench import Bench, end_attempt, fake_task


class KeeperCase(Quiet, TestCase):
    def held(self, count=1, **options):
        """Return a bench that holds so many jobs, and these."""
        Queue().enqueue_many(range(count))
        bench = Bench(concurrency=count, **options)
        return bench, bench.claimer.claim()


class RenewTests(KeeperCase):
    def near(self, *held, left=1.0):
        """Let the leases have run down to so many seconds."""
        for one in held:
            one.deadline = time.monotonic() + left
            alter(one.job, lease_expires_at=Ahead(left))

    def test_a_lease_that_is_young_is_left_alone(self):
        bench, [held] = self.held()
        before = fresh(held.job).lease_expires_at
        bench.keeper.beat()
        self.assertEqual(fresh(held.job).lease_expires_at, before)

    def test_all_that_is_held_started_or_not(self):
        bench, held = self.held(3)
        held[0].begin()
        self.near(*held)
        bench.keeper.beat()
        for one in held:
            row = fresh(one.job)
            self.assertGreater((row.lease_expires_at - row.leased_at).total_seconds(), 25)
            self.assertEqual((row.state, row.fence), ("leased", one.job.fence))
            self.assertFalse(one.lapsed)
            self.assertGreater(one.deadline - time.monotonic(), 20)

    def test_one_that_expired_and_nobody_took_is_still_ours(self):
        bench, [held] = self.held()
        self.near(held, left=-HOUR)
        bench.holdings.mark_lapsed()
        bench.keeper.renew()
        self.assertFalse(held.job.lease_lost)
        bench.finish(held)
        self.assertEqual(states(held.job), ["done"])

    def test_one_that_is_lost_is_said_once(self):
        bench, (kept, lost) = self.held(2)
        self.near(kept, lost)
        cancelled = []
        lost.task = fake_task(lambda: cancelled.append(1))
        transitions.cancel(Job.objects.filter(pk=lost.job.pk))
        with self.assertLogs("django_nobroker", "WARNING") as log:
            bench.keeper.renew()
            bench.keeper.renew()
        self.assertEqual(len(log.output), 1)
        self.assertTrue(lost.job.lease_lost)
        self.assertFalse(kept.job.lease_lost)
        self.assertEqual(cancelled, [1])
        bench.finish(kept, lost)
        self.assertEqual(bench.ledger.stats.lost_leases, 1)

    def test_one_that_runs_long_is_warned_of_once(self):
        bench, [held] = self.held()
        held.begin()
        held.since -= 10 * HOUR
        with self.assertLogs("django_nobroker", "WARNING") as log:
            for _ in range(2):
                self.near(held)
                bench.keeper.renew()
        self.assertEqual(len(log.output), 1)
        self.assertIn("10 times", log.output[0])

    def test_one_that_waits_for_its_settlement_does_not_run(self):
        bench, [held] = self.held()
        held.begin()
        held.since -= 10 * HOUR
        end_attempt(bench.holdings, held)
        self.near(held)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            bench.keeper.renew()


class ChoresTests(KeeperCase):
    def test_one_that_the_database_refuses_keeps_no_other_from_running(self):
        bench = Bench()
        with (
            mock.patch.object(bench.keeper.reap, "run", side_effect=DataError("out of range")),
            self.assertLogs("django_nobroker", "ERROR") as log,
        ):
            bench.keeper.beat()
        self.assertEqual(len(log.output), 1)
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_the_row_of_a_worker_is_written_with_what_it_runs(self):
        bench, [held] = self.held()
        held.begin()
        bench.keeper.beat()
        self.assertEqual(WorkerProcess.objects.get(pk="bench").running, 1)


class QuietTests(KeeperCase):
    """An idle worker asks the database no more often than its poll interval says."""

    def let_pass(self, bench, seconds):
        """Let so much time have passed since the last beat."""
        for chore in bench.keeper.chores:
            chore.due_at -= seconds

    def test_nothing_is_asked_in_between(self):
        bench = Bench(poll_interval=600)
        bench.keeper.beat()
        for _ in range(5):
            self.let_pass(bench, 119)
            with self.assertNumQueries(0):
                bench.keeper.beat()
        self.let_pass(bench, 6)
        with self.assertRaises(AssertionError), self.assertNumQueries(0):
            bench.keeper.beat()

    def test_what_is_held_is_renewed_all_the_same(self):
        bench, [held] = self.held(poll_interval=600)
        bench.keeper.beat()
        held.deadline = time.monotonic() + 1
        bench.keeper.beat()
        self.assertGreater(held.deadline, time.monotonic() + 20)

    def test_a_look_proves_nothing_about_the_time_since_the_last_one(self):
        Queue().enqueue(1)
        job = Queue().lease_one()
        expire(job)
        bench = Bench(poll_interval=600)
        bench.be_in_touch()
        alter(job, expired_seen_at=None)
        bench.keeper.beat()
        self.assertEqual(states(job), ["leased"])
        seen_expired(job, seconds=600)
        bench.make_due()
        bench.keeper.beat()
        self.assertEqual(states(job), ["ready"])

    def test_nobody_takes_it_for_gone(self):
        bench = Bench(poll_interval=3600)
        bench.keeper.beat()
        workers = WorkerProcess.objects
        workers.update(heartbeat_at=Ahead(-HOUR + 1))
        WorkerProcess.objects.create(identity="other", queues="*")
        other = Bench()
        other.process.identity = "other"
        other.keeper.beat()
        self.assertEqual(workers.up().count(), 2)
        quiet = workers.annotate(now=Now()).get(pk="bench")
        self.assertFalse(is_gone(quiet, quiet.now))
        workers.filter(pk="bench").update(quiet_until=Ahead(-1))
        quiet.refresh_from_db()
        self.assertTrue(is_gone(quiet, quiet.now))
        self.assertEqual(workers.up().count(), 1)


class SignOffTests(KeeperCase):
    def test_a_lease_without_an_answer_is_released_after_an_outage(self):
        bench = Bench()
        job = Queue().enqueue(1, max_attempts=1)
        alter(job, state="leased", attempts=1, leased_by="bench", lease_expires_at=Ahead(30))
        sign_off = bench.keeper.sign_off
        answers = iter([Unreachable("away")] * 20)

        def sign_off_late():
            if error := next(answers, None):
                raise error
            return sign_off()

        bench.keeper.sign_off = sign_off_late
        bench.keeper.stop()
        with mock.patch.object(maintenance, "SIGN_OFF_PAUSE", 0.0):
            bench.keeper.run()
        self.assertEqual(fresh(job).state, "ready")

    def test_a_lease_without_an_answer_is_given_back_at_the_end(self):
        bench, [held] = self.held(1)
        [job] = Queue().enqueue_many([1])
        transitions.lease("default", sql.Claim(sql.Lane("default", 0, 0), 1, "bench", 30.0))
        bench.keeper.sign_off()
        self.assertEqual((states(held.job, job), fresh(job).attempts), (["leased", "ready"], 0))

    def test_minutes_are_written_at_the_end(self):
        bench, held = self.held(3)
        bench.finish(*held)
        bench.keeper.sign_off()
        self.assertEqual(sum(Minute.objects.values_list("done", flat=True)), 3)


class ShowTests(KeeperCase):
    def test_a_row_for_people(self):
        bench, (first, _) = self.held(2)
        bench.keeper.beat()
        row = WorkerProcess.objects.get()
        self.assertEqual(row.identity, "bench")
        self.assertEqual(row.running, 0)
        first.begin()
        bench.make_due()
        bench.keeper.beat()
        self.assertEqual(WorkerProcess.objects.get().running, 1)
        bench.keeper.sign_off()
        self.assertFalse(WorkerProcess.objects.exists())

    def test_a_row_that_was_taken_off_is_written_again(self):
        bench = Bench()
        bench.keeper.beat()
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.keeper.beat()
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_so_is_that_of_a_worker_that_started_long_ago(self):
        bench = Bench()
        bench.keeper.beat()
        bench.context.process.heartbeat_at -= timedelta(hours=1)
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.keeper.beat()
        self.assertTrue(WorkerProcess.objects.up().filter(pk="bench").exists())

    def test_finds_its_place_among_those_that_serve_the_same(self):
        for identity, queues in (("a", "*"), ("c", "*"), ("b", "mail")):
            WorkerProcess.objects.create(identity=identity, queues=queues)
        WorkerProcess.objects.create(identity="d", queues="*", heartbeat_at=Ahead(-HOUR))
        bench = Bench()
        bench.keeper.beat()
        self.assertEqual(bench.peers._place, (3, 1))

    def test_workers_not_heard_of_for_long_are_taken_off(self):
        WorkerProcess.objects.create(identity="gone", queues="*", heartbeat_at=Ahead(-HOUR))
        WorkerProcess.objects.create(identity="late", queues="*", heartbeat_at=Ahead(-60))
        Bench().keeper.beat()
        listed = set(WorkerProcess.objects.values_list("identity", flat=True))
        self.assertEqual(listed, {"late", "bench"})

    def test_minutes_of_last_week_are_forgotten(self):
        now = datetime.now(UTC)
        for days in (8, 6):
            Minute.objects.create(queue="default", minute=now - timedelta(days=days))
        bench = Bench()
        bench.keeper.beat()
        [kept] = Minute.objects.all()
        self.assertLess(now - kept.minute, timedelta(days=7))
