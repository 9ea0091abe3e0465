"""Work on many queues or jobs doesn't send a statement for each of them."""

from unittest import mock, skipUnless

from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Job, Limit, Queue, sql
from django_nobroker.sql import counting
from django_nobroker.testing import run_due
from django_nobroker.transitions import reruns
from tests.support.rows import HOUR


@tag("locks")
class LaneTests(TestCase):
    def setUp(self):
        for number in range(8):
            queue = Queue(f"org-{number}")
            queue.enqueue_many(range(number))
            queue.enqueue_many(range(2), delay=HOUR)
            queue.enqueue(None, limit=Limit(1))
        self.lanes = sorted(sql.dialect(connection).lanes(connection), key=lambda lane: lane.queue)

    def test_each_of_many_lanes_has_its_own_counts(self):
        found = sql.in_lanes("default", self.lanes, 5)
        expected = [(min(number, 5), 2, 1) for number in range(8)]
        self.assertEqual([(one.due, one.delayed, one.blocked) for one in found], expected)
        groups = counting.sample_lanes("default", self.lanes, counting.DELAYED_RANGES[0], 5)
        self.assertEqual([*groups.values()], [2] * 8)

    @skipUnless(connection.vendor == "postgresql", "only its planner is that slow")
    def test_many_lanes_share_a_plan(self):
        with CaptureQueriesContext(connection) as sent:
            sql.in_lanes("default", self.lanes, 5)
        self.assertEqual(sum(one["sql"].count("COUNT(*)") for one in sent), 4)


class RerunTests(TestCase):
    def rerun(self, payloads):
        """Return the statements that read payloads while these jobs are run again."""
        Job.objects.all().delete()
        Queue().enqueue_many(payloads)
        run_due(handler=lambda job: None)
        with CaptureQueriesContext(connection) as sent:
            self.assertEqual(Job.objects.all().rerun(), len(payloads))
        statements = [one["sql"].replace("`", '"') for one in sent]
        return sum('"metadata"' in text for text in statements if not text.startswith("UPDATE"))

    @tag("lengthy")
    def test_small_jobs_are_read_together(self):
        self.assertEqual(self.rerun(range(30)), self.rerun(range(2)))

    @mock.patch.object(reruns, "MOST_BYTES", 100)
    def test_large_jobs_are_read_one_by_one(self):
        self.assertEqual(self.rerun(["x" * 100] * 3), 3 * self.rerun([1, 2, 3]))
