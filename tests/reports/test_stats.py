"""Counts: every queue, every state, and when the first waiting job was due."""

import io
import json

from django.core.management import call_command
from django.test import TestCase

from django_nobroker import Queue, QueueStats, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import State
from tests.support.rows import alter, insert


def report():
    out = io.StringIO()
    call_command("nobroker_stats", "--json", stdout=out)
    return json.loads(out.getvalue())


def counts(line):
    return QueueStats(*(line[name] for name in QueueStats._fields))


class ReportTests(TestCase):
    def test_report_is_empty_without_jobs(self):
        self.assertEqual(report(), [])

    def test_report_lists_queues_by_name(self):
        for name in ("b", "a", "B"):
            Queue(name).enqueue({})
        self.assertEqual([each["queue"] for each in report()], ["B", "a", "b"])

    def test_report_matches_queue_stats(self):
        Queue().enqueue_many(range(5), max_attempts=1)
        Queue().enqueue({}, delay=60)
        for settle in (Queue().ack, Queue().nack, lambda job: Queue().cancel(id=job.id)):
            settle(Queue().lease_one())
        [line] = report()
        self.assertEqual(counts(line), Queue().stats())
        self.assertEqual(counts(line), QueueStats(2, 1, 0, 1, 1, 1, 6))

    def test_retries_are_ready_once_due_and_blocked_jobs_are_delayed(self):
        Queue().enqueue_many(range(3))
        for job, delay in zip(Queue().lease(3), (0, 0, 60), strict=True):
            Queue().nack(job, delay=delay)
        Queue().enqueue({}, after=[job])
        [line] = report()
        self.assertEqual(counts(line), QueueStats(2, 2, 0, 0, 0, 0, 4))

    def test_jobs_are_counted_in_one_statement(self):
        Queue().enqueue_many(range(3))
        with self.assertNumQueries(1):
            Queue().stats()

    def test_report_counts_every_state_of_every_queue(self):
        for name in ("a", "b"):
            for job, state in zip(Queue(name).enqueue_many(range(5)), State, strict=True):
                finished = None if state in (State.READY, State.LEASED) else Ahead(0)
                expires = Ahead(60) if state == State.LEASED else None
                alter(job, state=state, finished_at=finished, lease_expires_at=expires)
        for line in report():
            self.assertEqual(counts(line), QueueStats(1, 0, 1, 1, 1, 1, 5))
            self.assertEqual(Queue(line["queue"]).stats(), counts(line))

    def test_report_has_the_due_time_of_the_first_job(self):
        first, _ = Queue().enqueue_many([1, 2])
        alter(first, available_at=Ahead(-600))
        Queue("later").enqueue({}, delay=60)
        waiting = {each["queue"]: each["waiting_seconds"] for each in report()}
        self.assertIsNone(waiting["later"])
        self.assertAlmostEqual(waiting["default"], 600, delta=60)

    def test_paused_queues_are_marked(self):
        for name in ("a", "b"):
            Queue(name).enqueue({})
        transitions.pause("default", "b")
        self.assertEqual([each["paused"] for each in report()], [False, True])

    def test_broken_payloads_are_counted(self):
        insert("{")
        self.assertEqual(counts(report()[0]).ready, 1)
