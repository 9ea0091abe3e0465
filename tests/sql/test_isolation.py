"""The isolation level that a session really has, wherever it was set."""

from contextlib import contextmanager
from unittest import skipUnless

from django.db import connection, transaction
from django.test import TransactionTestCase

from django_nobroker import Queue, policy, sql
from django_nobroker.models import Job
from django_nobroker.sql import checks
from django_nobroker.sql.session_values import session_value
from tests.support.statements import execute, project_default
from tests.support.work import Quiet, elsewhere, states, work

DIALECT = sql.dialect(connection)


@contextmanager
def database_default(level):
    """Give this test's database an isolation level of its own, for the sessions that follow."""
    name = connection.ops.quote_name(connection.settings_dict["NAME"])
    execute(f"ALTER DATABASE {name} SET default_transaction_isolation = '{level}'")
    connection.close()
    try:
        yield
    finally:
        execute(f"ALTER DATABASE {name} RESET default_transaction_isolation")
        connection.close()


def problems():
    found = checks.check_databases(["default"])
    return {message.id: message.hint for message in found if not message.is_silenced()}


@skipUnless(DIALECT.name == "PostgreSQL", "for PostgreSQL")
class PostgreSQLTests(Quiet, TransactionTestCase):
    def test_strict_isolation_of_the_database_warns(self):
        with database_default("repeatable read"):
            self.assertIn("ALTER DATABASE", problems()["nobroker.W005"])
        self.assertEqual(problems(), {})

    def test_strict_isolation_set_by_the_project_warns(self):
        with project_default("SET default_transaction_isolation = 'serializable'"):
            self.assertIn("connection_created", problems()["nobroker.W005"])

    def test_strict_isolation_in_options_warns(self):
        options = connection.settings_dict["OPTIONS"]
        # REPEATABLE READ for psycopg 3, SERIALIZABLE for psycopg 2.
        options["isolation_level"] = 3
        connection.close()
        self.addCleanup(connection.close)
        self.addCleanup(options.pop, "isolation_level")
        self.assertIn("OPTIONS", problems()["nobroker.W005"])
        self.assertTrue(DIALECT.has_one_snapshot(connection))

    def test_atomic_handler_locks_its_row_under_repeatable_read(self):
        @policy(atomic=True)
        def handler(job):
            with elsewhere(), transaction.atomic():
                free.extend(Job.objects.filter(pk=job.pk).select_for_update(skip_locked=True))

        free = []
        job = Queue().enqueue(1)
        with database_default("repeatable read"):
            self.assertEqual(work(handler).succeeded, 1)
        self.assertEqual((free, states(job)), ([], ["done"]))


@skipUnless(DIALECT.name == "MySQL", "for MySQL and MariaDB")
class MySQLTests(TransactionTestCase):
    def test_strict_isolation_set_by_the_project_warns(self):
        self.assertEqual(problems(), {})
        self.assertFalse(DIALECT.has_one_snapshot(connection))
        with project_default("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"):
            self.assertIn("connection_created", problems()["nobroker.W005"])
            self.assertTrue(DIALECT.has_one_snapshot(connection))

    def test_strict_isolation_in_options_warns(self):
        options = connection.settings_dict["OPTIONS"]
        self.addCleanup(connection.close)
        self.addCleanup(options.pop, "isolation_level")
        for level, expected in (("repeatable read", {"nobroker.W005"}), ("READ COMMITTED", set())):
            with self.subTest(level):
                options["isolation_level"] = level
                connection.close()
                self.assertEqual(set(problems()), expected)


class OnceTests(TransactionTestCase):
    def test_session_value_is_queried_once_per_session(self):
        self.addCleanup(connection.close)
        query = "SELECT RAND()" if connection.vendor == "mysql" else "SELECT RANDOM()"
        found = []
        for _ in range(2):
            connection.close()
            with self.assertNumQueries(0):
                found.append({session_value(connection, query) for _ in range(2)})
        self.assertEqual(list(map(len, found)), [1, 1])
        self.assertNotEqual(*found)
