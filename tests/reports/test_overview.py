"""The overview: which queues and workers it has, what it counts, and up to which limit."""

from unittest import mock

from django.db import connection
from django.test import TestCase

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.models import WorkerProcess
from django_nobroker.reports.statistics import stats
from django_nobroker.reports.statistics.stats import QueueWaitReason
from tests.support.reports import minute
from tests.support.rows import alter


class QueuesTests(TestCase):
    def seen(self):
        snapshot = stats.Snapshot("default")
        return {name: snapshot.queue(name) for name in {*snapshot.waiting, *snapshot.hours}}

    def test_overview_counts_jobs_by_state(self):
        queue = Queue("mail")
        first, *_ = queue.enqueue_many(range(5), max_attempts=1)
        alter(first, available_at=Ahead(-600))
        queue.enqueue_many(range(2), delay=60)
        queue.enqueue(1, priority=5)
        for settle in (queue.ack, queue.nack, lambda job: None):
            settle(queue.lease_one())
        seen = self.seen()["mail"]
        self.assertEqual((seen.waiting.due, seen.waiting.delayed), (3, 2))
        self.assertEqual(seen.leased, 1)
        self.assertFalse(seen.waiting.has_more)

    def test_overview_has_the_wait_of_the_oldest_due_job(self):
        first, _ = Queue("mail").enqueue_many(range(2))
        alter(first, available_at=Ahead(-600))
        Queue("later").enqueue(1, delay=60)
        seen = self.seen()
        self.assertAlmostEqual(seen["mail"].waiting.seconds, 600, delta=60)
        self.assertIsNone(seen["later"].waiting.seconds)

    def test_count_of_waiting_jobs_is_capped(self):
        Queue("mail").enqueue_many(range(5))
        for most, expected in ((4, (4, True)), (5, (5, False))):
            with mock.patch.object(stats, "MOST", most):
                waiting = self.seen()["mail"].waiting
            self.assertEqual((waiting.due, waiting.has_more), expected)

    def test_rates_use_only_complete_minutes(self):
        now = minute(done=100).minute
        for back in range(1, 6):
            minute(back=back, now=now, done=10, failed=2)
        minute(back=7, now=now, done=100)
        seen = self.seen()["mail"]
        # A minute may have begun since they were written.
        self.assertIn(seen.a_minute("done"), (10.0, 28.0))
        self.assertIn(seen.a_minute("failed"), (2.0, 1.6))

    def test_query_count_does_not_grow_with_queues(self):
        for number in range(20):
            Queue(f"q{number}").enqueue(1)
        # PostgreSQL's shared plan needs settings, inside a savepoint.
        with self.assertNumQueries(10 if connection.vendor == "postgresql" else 6):
            self.seen()


class WaitReasonTests(TestCase):
    def hindrances(self):
        snapshot = stats.Snapshot("default")
        [name] = snapshot.waiting
        return list(snapshot.queue(name).hindrances)

    def test_only_workers_with_a_recent_heartbeat_count(self):
        Queue("mail").enqueue(1)
        worker = WorkerProcess.objects.create(identity="w", queues="*")
        self.assertNotIn(QueueWaitReason.UNSERVED, self.hindrances())
        WorkerProcess.objects.filter(pk=worker.pk).update(heartbeat_at=Ahead(-60))
        self.assertIn(QueueWaitReason.UNSERVED, self.hindrances())

    def test_worker_does_not_serve_its_excluded_queues(self):
        Queue("mail").enqueue(1)
        for served, is_served in (("*, !sms", True), ("*, !mail", False), ("sms, mail", True)):
            WorkerProcess.objects.update_or_create(identity="w", defaults={"queues": served})
            with self.subTest(queues=served):
                self.assertEqual(QueueWaitReason.UNSERVED not in self.hindrances(), is_served)

    def test_a_task_needs_no_handler(self):
        job = Queue("mail").enqueue(1)
        self.assertIn(QueueWaitReason.UNHANDLED, self.hindrances())
        alter(job, task="shop.tasks.send")
        self.assertNotIn(QueueWaitReason.UNHANDLED, self.hindrances())


class HoldingTests(TestCase):
    def test_held_by_counts_the_leases_of_each_worker(self):
        Queue().enqueue_many(range(3))
        jobs = Queue().lease(3)
        alter(jobs[0], leased_by="other")
        jobs[0].refresh_from_db()
        held = stats.held_by("default")
        self.assertEqual({held["other"].count, held[jobs[1].leased_by].count}, {1, 2})
        self.assertEqual(held["other"].until, jobs[0].lease_expires_at)


class SnapshotTests(TestCase):
    def test_lane_that_empties_between_two_queries_needs_no_handler(self):
        Queue().enqueue(1)
        snapshot = stats.Snapshot("default")
        self.assertEqual(len(snapshot.lanes), 1)
        Queue().lease_one()
        self.assertFalse(snapshot.waiting["default"].needs_handler)
