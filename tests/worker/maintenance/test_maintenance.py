"""Running maintenance tasks, and registering and removing the worker."""

from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db import DataError
from django.test import TestCase, tag

from django_nobroker import Queue, sql, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Minute, WorkerProcess
from django_nobroker.reports.statistics.stats import is_gone
from django_nobroker.worker import maintenance
from django_nobroker.worker.connections.own.connection import Unreachable
from tests.support.rows import HOUR, alter, expire, seen_expired
from tests.support.work import Quiet, fresh, states
from tests.support.workbench import Bench

TAGS = ["inserts", "writes"]


class MaintenanceCase(Quiet, TestCase):
    def claimed(self, count=1, **options):
        """Return a bench that holds so many jobs, and these."""
        Queue().enqueue_many(range(count))
        bench = Bench(concurrency=count, **options)
        return bench, bench.claimer.claim()


class MaintenanceTaskTests(MaintenanceCase):
    def test_failing_maintenance_task_does_not_block_the_others(self):
        bench = Bench()
        with (
            mock.patch.object(bench.maintenance.reap, "run", side_effect=DataError("out of range")),
            self.assertLogs("django_nobroker", "ERROR") as log,
        ):
            bench.maintenance.tick()
        self.assertEqual(len(log.output), 1)
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_heartbeat_records_the_running_jobs(self):
        bench, [claimed] = self.claimed()
        claimed.begin()
        bench.maintenance.tick()
        self.assertEqual(WorkerProcess.objects.get(pk="bench").running, 1)


@tag("exhaustive")
class QuietTests(MaintenanceCase):
    """An idle worker asks the database no more often than its poll interval says."""

    def let_pass(self, bench, seconds):
        """Let so much time have passed since the last beat."""
        for task in bench.maintenance.tasks:
            task.due_at -= seconds

    def test_no_queries_run_between_long_polls(self):
        bench = Bench(poll_interval=600)
        bench.maintenance.tick()
        for _ in range(5):
            self.let_pass(bench, 119)
            with self.assertNumQueries(0):
                bench.maintenance.tick()
        self.let_pass(bench, 6)
        with self.assertRaises(AssertionError), self.assertNumQueries(0):
            bench.maintenance.tick()

    def test_long_poll_interval_does_not_count_as_watching_the_database(self):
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

    def test_worker_with_a_long_poll_interval_counts_as_up(self):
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
        workers.filter(pk="bench").update(quiet_until=Ahead(-HOUR))
        quiet.refresh_from_db()
        self.assertTrue(is_gone(quiet, quiet.now))
        self.assertEqual(workers.up().count(), 1)


class SignOffTests(MaintenanceCase):
    def test_unanswered_lease_is_released_after_an_outage(self):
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

    def test_unanswered_lease_is_released_at_shutdown(self):
        bench, [claimed] = self.claimed(1)
        [job] = Queue().enqueue_many([1])
        transitions.lease("default", sql.ClaimQuery(sql.Lane("default", 0, 0), 1, "bench", 30.0))
        bench.maintenance.sign_off()
        self.assertEqual((states(claimed.job, job), fresh(job).attempts), (["leased", "ready"], 0))

    def test_counters_are_written_at_shutdown(self):
        bench, claimed = self.claimed(3)
        bench.finish(*claimed)
        bench.maintenance.sign_off()
        self.assertEqual(sum(Minute.objects.values_list("done", flat=True)), 3)


@tag("exhaustive")
class ShowTests(MaintenanceCase):
    def test_worker_row_is_written_and_removed_at_shutdown(self):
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

    def test_deleted_worker_row_is_written_again(self):
        bench = Bench()
        bench.maintenance.tick()
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.maintenance.tick()
        self.assertTrue(WorkerProcess.objects.filter(pk="bench").exists())

    def test_rewritten_worker_row_has_a_fresh_heartbeat(self):
        bench = Bench()
        bench.maintenance.tick()
        bench.context.process.heartbeat_at -= timedelta(hours=1)
        WorkerProcess.objects.all().delete()
        bench.make_due()
        bench.maintenance.tick()
        self.assertTrue(WorkerProcess.objects.up().filter(pk="bench").exists())

    def test_worker_finds_its_rank_among_peers_of_the_same_queues(self):
        for identity, queues in (("a", "*"), ("c", "*"), ("b", "mail")):
            WorkerProcess.objects.create(identity=identity, queues=queues)
        WorkerProcess.objects.create(identity="d", queues="*", heartbeat_at=Ahead(-HOUR))
        bench = Bench()
        bench.maintenance.tick()
        self.assertEqual(bench.peers._place, (3, 1))

    def test_long_silent_workers_are_removed(self):
        WorkerProcess.objects.create(identity="gone", queues="*", heartbeat_at=Ahead(-HOUR))
        WorkerProcess.objects.create(identity="late", queues="*", heartbeat_at=Ahead(-60))
        Bench().maintenance.tick()
        listed = set(WorkerProcess.objects.values_list("identity", flat=True))
        self.assertEqual(listed, {"late", "bench"})

    def test_counters_older_than_a_week_are_deleted(self):
        now = datetime.now(UTC)
        for days in (8, 6):
            Minute.objects.create(queue="default", minute=now - timedelta(days=days))
        bench = Bench()
        bench.maintenance.tick()
        [kept] = Minute.objects.all()
        self.assertLess(now - kept.minute, timedelta(days=7))
