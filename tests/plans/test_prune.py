"""Deleting what is old, from millions of rows: each batch reads no more than it deletes."""

from django.db import connection
from django.test import TestCase, tag

from django_nobroker import Queue, conf, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job
from tests.plans.reading import explained
from tests.support.statements import Fast
from tests.support.work import states

KEPT, CHUNK = 2000, 5
EXPLAIN = {
    "postgresql": "EXPLAIN",
    # MySQL 9 draws a tree by default.
    "mysql": "EXPLAIN FORMAT=TRADITIONAL",
    "sqlite": "EXPLAIN QUERY PLAN",
}[connection.vendor]
# How plans name the way by the ids; MySQL's tell the length of the key with it.
BY_ID = {
    "postgresql": "nobroker_job_pkey",
    "mysql": "PRIMARY 8",
    "sqlite": "INTEGER PRIMARY KEY",
}[connection.vendor]


@tag("exhaustive", "locks")
class PruneTests(Fast, TestCase):
    """Of a table that no statistics have been gathered of."""

    def setUp(self):
        super().setUp()
        Queue().enqueue_many(range(KEPT))
        Job.objects.update(state="done", finished_at=Ahead(-3600))

    def plans(self):
        """Prune a batch; return the plan of each statement on the jobs, by its first word."""
        sent = []

        def keep(execute, statement, params, many, context):
            sent.append((str(statement), params))
            return execute(statement, params, many, context)

        with connection.execute_wrapper(keep):
            pruned = transitions.prune("default", conf.QueueOptions(keep_done=60), {}, limit=CHUNK)
        self.assertEqual(pruned, CHUNK)
        plans = [(s, self.plan(s, p)) for s, p in sent if "nobroker_job" in s and " FROM " in s]
        self.assertLessEqual(len(plans), 4)
        return plans

    def plan(self, statement, params):
        with connection.cursor() as cursor:
            cursor.execute(f"{EXPLAIN} {statement}", params)
            return "\n".join(" ".join(map(str, row)) for row in cursor.fetchall())

    def test_prune_finds_jobs_by_the_settled_index(self):
        (look, plan), *_ = self.plans()
        self.assertTrue(look.startswith("SELECT"))
        self.assertIn("nobroker_job_settled", plan)

    def test_prune_deletes_by_id_only(self):
        _, *others = self.plans()
        self.assertTrue(others)
        for statement, plan in others:
            with self.subTest(statement[:40]):
                # By the other index every row that is done would be read for each batch.
                self.assertIn(BY_ID, plan)

    def test_prune_does_not_read_all_pending_tickets(self):
        with explained(lambda connection, *query: query) as sent:
            transitions.prune("default", conf.QueueOptions(keep_done=60), {})
        [query] = [query for query in sent if "nobroker_ticket" in query[0]]
        self.assertNotIn("nobroker_ticket_state", self.plan(*query))

    def test_prune_deletes_the_oldest_first(self):
        old = Job.objects.order_by("-pk")[:CHUNK]
        ids = set(old.values_list("pk", flat=True))
        Job.objects.filter(pk__in=ids).update(finished_at=Ahead(-7200))
        self.plans()
        self.assertFalse(Job.objects.filter(pk__in=ids).exists())


class ChosenTests(TestCase):
    def test_bulk_change_supports_a_subquery_on_other_jobs(self):
        """They need not be in the batch that is changed."""
        dead = Queue("a").enqueue(1)
        Job.objects.filter(pk=dead.pk).update(state="dead", finished_at=Ahead(0))
        waiting, other = Queue("a").enqueue(2), Queue("b").enqueue(3)
        troubled = Job.objects.filter(state="dead").values("queue")
        self.assertEqual(transitions.cancel(Job.objects.filter(queue__in=troubled)), 1)
        self.assertEqual(states(dead, waiting, other), ["dead", "cancelled", "ready"])
