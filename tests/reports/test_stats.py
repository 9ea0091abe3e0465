"""Counts: every queue, every state, and when the first waiting job was due."""

from datetime import timedelta

from django.test import TestCase
from django.utils.timezone import now

from django_nobroker import Queue, QueueStats, transitions
from django_nobroker.clock import Ahead
from django_nobroker.models import State
from django_nobroker.reports import stats
from tests.support.rows import alter, insert


class ReportTests(TestCase):
    def test_report_is_empty_without_jobs(self):
        self.assertEqual(stats.report("default"), [])

    def test_report_lists_queues_by_name(self):
        for name in ("b", "a", "B"):
            Queue(name).enqueue({})
        self.assertEqual([each.queue for each in stats.report("default")], ["B", "a", "b"])

    def test_report_matches_queue_stats(self):
        Queue().enqueue_many(range(5), max_attempts=1)
        Queue().enqueue({}, delay=60)
        for settle in (Queue().ack, Queue().nack, lambda job: Queue().cancel(id=job.id)):
            settle(Queue().lease_one())
        [report] = stats.report("default")
        self.assertEqual(report.stats, Queue().stats())
        self.assertEqual(report.stats, QueueStats(2, 1, 0, 1, 1, 1, 6))

    def test_jobs_are_counted_in_one_statement(self):
        Queue().enqueue_many(range(3))
        with self.assertNumQueries(1):
            Queue().stats()
        with self.assertNumQueries(3):
            # How many, since when the first waits, and what is paused.
            stats.report("default")

    def test_report_counts_every_state_of_every_queue(self):
        for name in ("a", "b"):
            for job, state in zip(Queue(name).enqueue_many(range(5)), State, strict=True):
                finished = None if state in (State.READY, State.LEASED) else Ahead(0)
                expires = Ahead(60) if state == State.LEASED else None
                alter(job, state=state, finished_at=finished, lease_expires_at=expires)
        for report in stats.report("default"):
            self.assertEqual(report.stats, QueueStats(1, 0, 1, 1, 1, 1, 5))
            self.assertEqual(Queue(report.queue).stats(), report.stats)

    def test_report_has_the_due_time_of_the_first_job(self):
        first, _ = Queue().enqueue_many([1, 2])
        alter(first, available_at=Ahead(-600))
        Queue("later").enqueue({}, delay=60)
        waiting = {each.queue: each.waiting_since for each in stats.report("default")}
        self.assertIsNone(waiting["later"])
        self.assertAlmostEqual(
            waiting["default"], now() - timedelta(seconds=600), delta=timedelta(seconds=60)
        )

    def test_paused_queues_are_marked(self):
        for name in ("a", "b"):
            Queue(name).enqueue({})
        transitions.pause("default", "b")
        self.assertEqual([each.paused for each in stats.report("default")], [False, True])

    def test_broken_payloads_are_counted(self):
        insert("{")
        self.assertEqual(stats.report("default")[0].stats.ready, 1)
