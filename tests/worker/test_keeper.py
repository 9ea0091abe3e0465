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


class MaintenanceCase(Quiet, TestCase):
    def claimed(self, count=1, **options):
        """Return a bench that holds so many jobs, and these."""
        Queue().enqueue_many(range(count))
        bench = Bench(concurrency=count, **options)
        return bench, bench.claimer.claim()


class RenewTests(MaintenanceCase):
    def near(self, *claimed, left=1.0):
        """Let the leases have run down to so many seconds."""
        for one in claimed:
            one.deadline = time.monotonic() + left
            alter(one.job, lease_expires_at=Ahead(left))

    def test_a_lease_that_is_young_is_left_alone(self):
        bench, [claimed] = self.claimed()
        before = fresh(claimed.job).lease_expires_at
        bench.maintenance.tick()
        self.assertEqual(fresh(claimed.job).lease_expires_at, before)

    def test_all_that_is_held_started_or_not(self):
        bench, claimed = self.claimed(3)
        claimed[0].begin()
        self.near(*claimed)
        bench.maintenance.tick()
        for one in claimed:
            row = fresh(one.job)
            self.assertGreater((row.lease_expires_at - row.leased_at).total_seconds(), 25)
            self.assertEqual((row.state, row.fence), ("leased", one.job.fence))
            self.assertFalse(one.lapsed)
            self.assertGreater(one.deadline - time.monotonic(), 20)

    def test_one_that_expired_and_nobody_took_is_still_ours(self):
        bench, [claimed] = self.claimed()
        self.near(claimed, left=-HOUR)
        bench.claimed_jobs.mark_lapsed()
        bench.maintenance.renew()
        self.assertFalse(claimed.job.lease_lost)
        bench.finish(claimed)
        self.assertEqual(states(claimed.job), ["done"])

    def test_one_that_is_lost_is_said_once(self):
        bench, (kept, lost) = self.claimed(2)
        self.near(kept, lost)
        cancelled = []
        lost.task = fake_task(lambda: cancelled.append(1))
        transitions.cancel(Job.objects.filter(pk=lost.job.pk))
        with self.assertLogs("django_nobroker", "WARNING") as log:
            bench.maintenance.renew()
            bench.maintenance.renew()
        self.assertEqual(len(log.output), 1)
        self.assertTrue(lost.job.lease_lost)
        self.assertFalse(kept.job.lease_lost)
        self.assertEqual(cancelled, [1])
        bench.finish(kept, lost)
        self.assertEqual(bench.counters.stats.lost_leases, 1)

    def test_one_that_runs_long_is_warned_of_once(self):
        bench, [claimed] = self.claimed()
        claimed.begin()
        claimed.since -= 10 * HOUR
        with self.assertLogs("django_nobroker", "WARNING") as log:
            for _ in range(2):
                self.near(claimed)
                bench.maintenance.renew()
        self.assertEqual(len(log.output), 1)
        self.assertIn("10 times", log.output[0])

    def test_one_that_waits_for_its_settlement_does_not_run(self):
        bench, [claimed] = self.claimed()
        claimed.begin()
        claimed.since -= 10 * HOUR
        end_attempt(bench.claimed_jobs, claimed)
        self.near(claimed)
        with self.assertNoLogs("django_nobroker", "WARNING"):
            bench.maintenance.renew()


class ChoresTests(MaintenanceCase):
    def test_one_that_the_database_refuses_keeps_no_other_from_running(self):
        bench = Bench()
        with (
            mock.patch.object(bench.maintenance.reap, "run", side_effect=DataError("out of range")),
            self.assertLogs("django_nobroker", "ERROR") as log,
        ):
            bench.maintenance.tick()
        self.assertEqual(len(log.output), 1)
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_the_row_of_a_worker_is_written_with_what_it_runs(self):
        bench, [claimed] = self.claimed()
        claimed.begin()
        bench.maintenance.tick()
        self.assertEqual(WorkerProcess.objects.get(pk="bench").running, 1)


class QuietTests(MaintenanceCase):
    """An idle worker asks the database no more often than its poll interval says."""

    def let_pass(self, bench, seconds):
        """Let so much time have passed since the last beat."""
        for task in bench.maintenance.tasks:
            task.due_at -= seconds

    def test_nothing_is_asked_in_between(self):
        bench = Bench(poll_interval=600)
        bench.maintenance.tick()
        for _ in range(5):
            self.let_pass(bench, 119)
            with self.assertNumQueries(0):
                bench.maintenance.tick()
        self.let_pass(bench, 6)
        with self.assertRaises(AssertionError), self.assertNumQueries(0):
            bench.maintenance.tick()

    def test_what_is_held_is_renewed_all_the_same(self):
        bench, [claimed] = self.claimed(poll_interval=600)
        bench.maintenance.tick()
        claimed.deadline = time.monotonic() + 1
        bench.maintenance.tick()
        self.assertGreater(claimed.deadline, time.monotonic() + 20)

    def test_a_look_proves_nothing_about_the_time_since_the_last_one(self):
        Queue().enqueue(1)
        job = Queue().lease_one()
        expire(job)
        bench = Bench(poll_interval=600)
        bench.be_in_touch()
        alter(job, expired_seen_at=None)
        bench.maintenance.tick()
        self.assertEqual(states(job), ["leased"])
        seen_expired(job, seconds=600)
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(states(job), ["ready"])

    def test_nobody_takes_it_for_gone(self):
        bench = Bench(poll_interval=3600)
        bench.maintenance.tick()
        workers = WorkerProcess.objects
        workers.update(heartbeat_at=Ahead(-HOUR + 1))
        WorkerProcess.objects.create(identity="other", queues="*")
        other = Bench()
        other.process.identity = "other"
        other.maintenance.tick()
        self.assertEqual(workers.up().count(), 2)
        quiet = workers.annotate(now=Now()).get(pk="bench")
        self.assertFalse(is_gone(quiet, quiet.now))
        workers.filter(pk="bench").update(quiet_until=Ahead(-1))
        quiet.refresh_from_db()
        self.assertTrue(is_gone(quiet, quiet.now))
        self.assertEqual(workers.up().count(), 1)


class SignOffTests(MaintenanceCase):
    def test_a_lease_without_an_answer_is_released_after_an_outage(self):
        bench = Bench()
        job = Queue().enqueue(1, max_attempts=1)
        alter(job, state="leased", attempts=1, leased_by="bench", lease_expires_at=Ahead(30))
        sign_off = bench.maintenance.sign_off
        answers = iter([Unreachable("away")] * 20)

        def sign_off_late():
            if error := next(answers, None):
                raise error
            return sign_off()

        bench.maintenance.sign_off = sign_off_late
        bench.maintenance.stop()
        with mock.patch.object(maintenance, "SIGN_OFF_PAUSE", 0.0):
            bench.maintenance.run()
        self.assertEqual(fresh(job).state, "ready")

    def test_a_lease_without_an_answer_is_given_back_at_the_end(self):
        bench, [claimed] = self.claimed(1)
        [job] = Queue().enqueue_many([1])
        transitions.lease("default", sql.Claim(sql.Lane("default", 0, 0), 1, "bench", 30.0))
        bench.maintenance.sign_off()
        self.assertEqual((states(claimed.job, job), fresh(job).attempts), (["leased", "ready"], 0))

    def test_minutes_are_written_at_the_end(self):
        bench, claimed = self.claimed(3)
        bench.finish(*claimed)
        bench.maintenance.sign_off()
        self.assertEqual(sum(Minute.objects.values_list("done", flat=True)), 3)


class ShowTests(MaintenanceCase):
    def test_a_row_for_people(self):
        bench, (first, _) = self.claimed(2)
        bench.maintenance.tick()
        row = WorkerProcess.objects.get()
        self.assertEqual(row.identity, "bench")
        self.assertEqual(row.running, 0)
        first.begin()
        bench.make_due()
        bench.maintenance.tick()
        self.assertEqual(WorkerProcess.objects.get().running, 1)
        bench.maintenance.sign_off()
        self.assertFalse(WorkerProcess.objects.exists())

    def test_a_row_that_was_taken_off_is_written_again(self):
        bench = Bench()
        bench.maintenance.tick()
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.maintenance.tick()
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_so_is_that_of_a_worker_that_started_long_ago(self):
        bench = Bench()
        bench.maintenance.tick()
        bench.context.process.heartbeat_at -= timedelta(hours=1)
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.maintenance.tick()
        self.assertTrue(WorkerProcess.objects.up().filter(pk="bench").exists())

    def test_finds_its_place_among_those_that_serve_the_same(self):
        for identity, queues in (("a", "*"), ("c", "*"), ("b", "mail")):
            WorkerProcess.objects.create(identity=identity, queues=queues)
        WorkerProcess.objects.create(identity="d", queues="*", heartbeat_at=Ahead(-HOUR))
        bench = Bench()
        bench.maintenance.tick()
        self.assertEqual(bench.peers._place, (3, 1))

    def test_workers_not_heard_of_for_long_are_taken_off(self):
        WorkerProcess.objects.create(identity="gone", queues="*", heartbeat_at=Ahead(-HOUR))
        WorkerProcess.objects.create(identity="late", queues="*", heartbeat_at=Ahead(-60))
        Bench().maintenance.tick()
        listed = set(WorkerProcess.objects.values_list("identity", flat=True))
        self.assertEqual(listed, {"late", "bench"})

    def test_minutes_of_last_week_are_forgotten(self):
        now = datetime.now(UTC)
        for days in (8, 6):
            Minute.objects.create(queue="default", minute=now - timedelta(days=days))
        bench = Bench()
        bench.maintenance.tick()
        [kept] = Minute.objects.all()
        self.assertLess(now - kept.minute, timedelta(days=7))
