"""Claims beside one another: none waits, none reads or locks more than it takes."""

from unittest import skipUnless

from django.db import connection, transaction
from django.test import TransactionTestCase
from django.test.utils import CaptureQueriesContext

from django_nobroker import Queue, sql, transitions
from django_nobroker.models import Job
from django_nobroker.transitions.lease import LEASE
from tests.support.statements import Fast
from tests.support.work import Quiet, elsewhere

CHUNK = 10
DIALECT = sql.dialect(connection)


class ClaimCase(Fast, Quiet, TransactionTestCase):
    """Thousands of jobs at the same time, in few lanes, and a few in many others."""

    def setUp(self):
        super().setUp()
        for priority in (0, 5):
            Queue("work").enqueue_many(range(1000), priority=priority)
        for number in range(20):
            Queue(f"other{number}").enqueue(1)
        Job.objects.update(available_at="2026-01-01T00:00:00Z")
        self.ask("ANALYZE TABLE nobroker_job", vendor="mysql")
        self.lane = sql.Lane("work", 5, 0)

    def ask(self, statement, params=None, vendor=None):
        """Return what the database tells, in lines."""
        if vendor not in (None, connection.vendor):
            return []
        with connection.cursor() as cursor:
            cursor.execute(statement, params)
            return [" ".join(map(str, row)) for row in cursor.fetchall()]

    def claim(self, worker="me"):
        return sql.ClaimQuery(self.lane, CHUNK, worker, 30.0)


@skipUnless(connection.vendor != "sqlite", "SQLite has one writer at a time")
class TwoClaimsTests(ClaimCase):
    def test_concurrent_claim_takes_the_next_job_without_waiting(self):
        with transaction.atomic():
            first = DIALECT.lease(connection, self.claim("first"), LEASE)
            self.assert_few_locks()
            with elsewhere():
                second = transitions.lease("default", self.claim("second"))
                # Nor does anybody who enqueues into the same lane.
                Queue("work").enqueue(1, priority=5)
        self.assertEqual((len(first), len(second)), (CHUNK, CHUNK))
        self.assertLess(max(job.id for job in first), min(job.id for job in second))

    def assert_few_locks(self):
        found = self.ask(
            "SELECT trx_rows_locked FROM information_schema.innodb_trx"
            " WHERE trx_mysql_thread_id = CONNECTION_ID()",
            vendor="mysql",
        )
        for number in found:
            # Each in the lane index and by its primary key, and what the scan looks at next.
            self.assertLessEqual(int(number), 2 * CHUNK + 2)


class PlanTests(ClaimCase):
    def sent(self, act):
        """Return the statements that are sent meanwhile, with their parameters."""
        found = []

        def keep(execute, statement, params, many, context):
            found.append((str(statement), params))
            return execute(statement, params, many, context)

        with connection.execute_wrapper(keep):
            act()
        return [each for each in found if each[0].startswith(("SELECT", "UPDATE"))]

    @skipUnless(
        connection.vendor == "mysql", "its planner would rather sort, and lock all it reads"
    )
    def test_a_claim_sorts_nothing(self):
        statements = self.sent(lambda: transitions.lease("default", self.claim()))
        # MySQL 9 draws a tree by default.
        explain = "EXPLAIN FORMAT=TRADITIONAL"
        plans = [self.ask(f"{explain} {statement}", params) for statement, params in statements]
        self.assertEqual(len(plans), 2)
        self.assertIn("nobroker_job_lane", plans[0][0])
        self.assertIn("PRIMARY", plans[1][0])
        for [plan] in plans:
            self.assertNotIn("filesort", plan)
            self.assertNotIn("temporary", plan)

    @skipUnless(connection.vendor == "sqlite", "it compares row values by their first column")
    def test_each_lane_is_found_by_one_index_lookup(self):
        for queues in (None, ["work"]):
            with self.subTest(queues=queues):
                with CaptureQueriesContext(connection) as queries:
                    self.assertEqual(len(DIALECT.lanes(connection, queues)), 2 if queues else 22)
                [plan] = ["\n".join(self.ask(f"EXPLAIN QUERY PLAN {q['sql']}")) for q in queries]
                self.assertIn("(queue=? AND priority=? AND lease_losses>?)", plan)
                self.assertIn("(queue=? AND priority>?)", plan)

    @skipUnless(connection.vendor == "mysql", "the others take the steps one by one")
    def test_the_lanes_are_found_without_reading_their_jobs(self):
        for queues, lanes in ((None, 22), (["work", "other3"], 3)):
            with self.subTest(queues=queues):
                before = self.reads()
                self.assertEqual(len(DIALECT.lanes(connection, queues)), lanes)
                self.assertLess(self.reads() - before, 5 * lanes)

    def reads(self):
        """Return how many entries of indexes and tables this session has read."""
        told = self.ask("SHOW SESSION STATUS LIKE 'Handler_read%'")
        return sum(int(line.split()[-1]) for line in told)
