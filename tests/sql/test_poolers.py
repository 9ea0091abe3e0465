"""Too few sessions: jobs wait for each other, and lose nothing by it."""

import importlib.util
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock, skipUnless

from django.contrib.auth.models import Group
from django.db import OperationalError, connection, connections
from django.test import SimpleTestCase, TransactionTestCase, tag

from django_nobroker import Queue, policy, sql
from django_nobroker.sql import checks, poolers
from tests.support.work import Quiet, fresh, states, work

HAS_POOL = sql.dialect(connection).can_listen(connection) and bool(
    importlib.util.find_spec("psycopg_pool")
)


@skipUnless(HAS_POOL, "only psycopg 3 has a pool")
class PoolTests(Quiet, TransactionTestCase):
    def pool(self, **options):
        """Let Django use a pool until the end of this test."""
        connection.close()
        patch = mock.patch.dict(connection.settings_dict["OPTIONS"], pool=options or True)
        patch.start()
        self.addCleanup(patch.stop)
        self.addCleanup(connection.close_pool)
        self.addCleanup(connection.close)

    def test_a_handler_gives_its_connection_back_after_each_job(self):
        def handler(job):
            Group.objects.count()
            time.sleep(0.01)

        jobs = Queue(max_attempts=1).enqueue_many(range(20))
        self.pool(min_size=1, max_size=2)
        self.assertEqual(work(handler, concurrency=4).succeeded, 20)
        self.assertEqual(set(states(*jobs)), {"done"})

    def test_a_session_that_died_in_the_pool_is_replaced(self):
        def handler(job):
            Group.objects.count()
            if job.payload == 1:
                sql.dialect(connection).session("default", connection.connection).end()

        jobs = Queue(max_attempts=1).enqueue_many([1, 2])
        self.pool(min_size=1, max_size=1)
        work(handler)
        self.assertEqual(states(*jobs), ["done", "done"])

    def test_dead_session_of_an_unmanaged_thread_fails_one_job(self):
        def query(statement):
            with connection.cursor() as cursor:
                cursor.execute(statement)

        statements = ["SELECT pg_terminate_backend(pg_backend_pid())", "SELECT 1"]
        jobs = Queue(max_attempts=1).enqueue_many(statements)
        self.pool(min_size=1, max_size=3)
        thread = self.enterContext(ThreadPoolExecutor(1))
        self.addCleanup(thread.submit, connections.close_all)
        work(lambda job: thread.submit(query, job.payload).result())
        self.assertEqual(states(*jobs), ["dead", "done"])

    def test_worker_logs_the_required_pool_size(self):
        self.pool(min_size=1, max_size=2)
        with self.assertLogs("django_nobroker", "WARNING") as log:
            work(print, concurrency=3)
        self.assertIn('"max_size" option to 7', log.output[0])

    def test_pool_needs_twice_the_shared_connections(self):
        self.pool(min_size=1, max_size=3)
        with self.assertLogs("django_nobroker", "WARNING") as log:
            work(print, concurrency=5, shared_connections=3)
        self.assertIn('"max_size" option to 6', log.output[0])

    def test_system_check_reports_the_required_pool_size(self):
        self.pool()
        [note] = unsilenced()
        self.assertEqual(note.id, "nobroker.I001")
        self.assertIn("up to 4 connections", note.msg)
        self.assertIn("9 with --concurrency 4", note.msg)


@tag("locks")
class CrowdedTests(Quiet, TransactionTestCase):
    """The handler gets no connection."""

    def test_full_pool_costs_no_attempt_unless_the_job_cannot_be_repeated(self):
        def handler(job):
            raise OperationalError("couldn't get a connection after 30.00 sec")

        jobs = [Queue().enqueue(1), Queue().enqueue(1, max_attempts=1)]
        work(handler)
        found = [(fresh(job).state, fresh(job).attempts) for job in jobs]
        self.assertEqual(found, [("ready", 0), ("dead", 1)])

    def test_rerun_after_a_full_pool_is_logged(self):
        def handler(job):
            raise OperationalError("couldn't get a connection after 30.00 sec")

        job = Queue().enqueue(1)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            work(handler)
        self.assertRegex(logs.output[0], f"{job}: .* will run again .* no free connection")

    @tag("lengthy")
    def test_full_pool_does_not_count_against_an_atomic_handler(self):
        job = Queue().enqueue(1, max_attempts=1)
        errors = [OperationalError("gone away")]
        real = type(connection._connections["default"]).ensure_connection

        def ensure(self):
            if errors and self.execute_wrappers and self.connection is None:
                raise errors.pop()
            return real(self)

        handler = policy(atomic=True)(lambda job: None)
        with mock.patch.object(
            type(connection._connections["default"]), "ensure_connection", ensure
        ):
            work(handler, burst=False, max_jobs=2, idle_timeout=5)
        self.assertEqual((errors, states(job)), ([], ["done"]))

    def test_only_connection_limit_errors_count_as_crowded(self):
        for text in (
            "the pool 'pool-1' has already 5 requests waiting",
            "connection failed: FATAL:  sorry, too many clients already",
            "(1040, 'Too many connections')",
            "query_wait_timeout",
        ):
            self.assertTrue(poolers.is_crowded(OperationalError(text)), text)
        for error in (None, ValueError("too many clients"), OperationalError("gone away")):
            self.assertFalse(poolers.is_crowded(error), error)


class PoolSizeTests(SimpleTestCase):
    def test_size_is_the_most_sessions_that_the_pool_opens(self):
        for pool, size in (
            (None, None),
            (True, poolers.POOL_SIZE),
            ({"min_size": 2}, 2),
            ({"min_size": 2, "max_size": None}, 2),
            ({"min_size": 2, "max_size": 9}, 9),
        ):
            with self.subTest(pool=pool):
                pooled = mock.Mock(settings_dict={"OPTIONS": {"pool": pool}})
                self.assertEqual(sql.pool_size(pooled), size)


class WordingTests(SimpleTestCase):
    def assert_kind(self, messages, *, is_refusal, is_crowded):
        for args in messages:
            error = OperationalError(*args) if isinstance(args, tuple) else OperationalError(args)
            with self.subTest(args):
                self.assertEqual(sql.is_refusal(error), is_refusal)
                self.assertEqual(sql.is_crowded(error), is_crowded)

    def test_refusals_of_servers_and_poolers(self):
        messages = [
            "FATAL:  sorry, too many clients already",
            "FATAL:  remaining connection slots are reserved for roles with the SUPERUSER",
            'FATAL:  too many connections for role "site"',
            (1226, "User 'site' has exceeded the 'max_user_connections' resource"),
            (1040, "Zu viele Verbindungen"),
            (1203, "Benutzer 'site' hat zu viele aktive Verbindungen"),
            "FATAL:  no more connections allowed (max_client_conn)",
            "FATAL:  client connections exceeded (max_db_client_connections)",
            "FATAL:  (EMAXCONNSESSION) max clients reached in session mode",
            "FATAL:  (EMAXCONN) max client connections reached, limit: 200",
            "FATAL:  The maximum number of client connections to the proxy exceeded 100.",
            "FATAL:  Rate of connection to proxy exceeded 200.",
        ]
        self.assert_kind(messages, is_refusal=True, is_crowded=True)

    def test_timeouts_of_pools_and_poolers(self):
        messages = [
            "couldn't get a connection after 30.00 sec",
            "the pool 'pool-1' has already 5 requests waiting",
            "query_wait_timeout",
            (9501, "Timed-out waiting to acquire database connection"),
        ]
        self.assert_kind(messages, is_refusal=False, is_crowded=True)

    def test_other_errors_are_no_shortage(self):
        messages = [
            'FATAL:  password authentication failed for user "site"',
            'FATAL:  database "shop1040" does not exist',
            (1045, "Access denied for user 'site'@'localhost' (using password: YES)"),
            (1049, "Unknown database 'shop'"),
            (1226, "User 'site' has exceeded the 'max_questions' resource"),
            (),
        ]
        self.assert_kind(messages, is_refusal=False, is_crowded=False)
        self.assertFalse(sql.is_refusal(OSError(1040, "Not from a database")))


def unsilenced():
    return [one for one in checks.check_databases(["default"]) if not one.is_silenced()]


class PoolerTests(TransactionTestCase):
    def test_direct_connection_is_not_taken_for_a_pooler(self):
        self.assertFalse(poolers.has_pooler(connection))

    @skipUnless(connection.vendor == "postgresql", "for PostgreSQL")
    def test_system_check_reports_the_connections_needed_behind_a_pooler(self):
        """A pooler's number for the session is not the server's."""
        with mock.patch.object(poolers, "session_value", return_value=-1):
            [note] = unsilenced()
        self.assertEqual(note.id, "nobroker.I002")
        self.assertIn("14 with --concurrency 4", note.msg)
