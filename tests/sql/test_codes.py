"""An error is classified by its code, whatever its message quotes."""

from unittest import skipUnless

from django.db import DatabaseError, OperationalError, ProgrammingError, connection
from django.test import SimpleTestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue, policy, sql
from django_nobroker.sql import migrating
from django_nobroker.sql.sqlite import SQLite
from tests.support.work import Quiet, work

TAGS = ["locks", "driver"]

PHRASES = (
    "database is locked",
    "busy",
    "database or disk is full",
    "too many connections",
    "requests waiting",
    "no such table",
)


def execute(statement, params=None):
    with connection.cursor() as cursor:
        cursor.execute(statement, params)


@override_settings(NOBROKER={"MAX_ATTEMPTS": 2, "BACKOFF": {"base": 0}})
class QuotedPhraseTests(Quiet, TransactionTestCase):
    def assert_ordinary_failure(self, phrase, refused):
        """Assert that a handler whose statement is refused runs once for each attempt."""
        errors = []

        @policy(atomic=True)
        def handler(job):
            try:
                refused()
            except DatabaseError as error:
                errors.append(error)
                raise

        job = Queue().enqueue({})
        work(handler)
        self.assertIn(phrase, str(errors[0]))
        self.assertEqual((len(errors), Job.objects.get(pk=job.pk).state), (2, "dead"))
        self.assertFalse(sql.dialect(connection).is_full(errors[0]))
        self.assertFalse(migrating.is_missing_table_or_column(errors[0]))

    @tag("lengthy")
    def test_constraint_error_uses_an_attempt(self):
        for phrase in PHRASES:
            with self.subTest(phrase):
                name = connection.ops.quote_name(phrase)
                execute(f"CREATE TABLE quoting (n integer, CONSTRAINT {name} CHECK (n > 0))")
                try:
                    self.assert_ordinary_failure(
                        phrase, lambda: execute("INSERT INTO quoting VALUES (0)")
                    )
                finally:
                    execute("DROP TABLE quoting")

    def test_error_that_the_sites_own_sql_raises_uses_an_attempt(self):
        phrase = "too many connections"
        statement = {
            "postgresql": f"DO $$ BEGIN RAISE '{phrase}'; END $$",
            "mysql": f"SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{phrase}'",
            "sqlite": f"SELECT * FROM nobroker_job INDEXED BY [{phrase}, database is locked]",
        }[connection.vendor]
        self.assert_ordinary_failure(phrase, lambda: execute(statement))

    @skipUnless(connection.vendor == "sqlite", "needs SQLite")
    def test_commit_during_an_unfinished_write_is_no_conflict(self):
        Queue().enqueue_many([1, 2, 3])
        with connection.cursor() as cursor:
            cursor.execute("UPDATE nobroker_job SET priority = 1 RETURNING id")
            with self.assertRaisesMessage(OperationalError, "in progress") as caught:
                execute("SAVEPOINT inside")
        self.assertEqual(caught.exception.__cause__.sqlite_errorname, "SQLITE_BUSY")
        self.assertFalse(SQLite().is_conflict(caught.exception))


def sqlite_error(code, message):
    """Return an error as Django raises it for the sqlite3 module."""
    error = OperationalError(message)
    error.__cause__ = type("Cause", (Exception,), {"sqlite_errorcode": code})()
    return error


class SQLiteCodeTests(SimpleTestCase):
    def test_busy_and_locked_are_conflicts_with_any_extended_code(self):
        for name, code, message in (
            ("BUSY", 5, "database is locked"),
            ("BUSY_SNAPSHOT", 517, "database is locked"),
            ("LOCKED", 6, "database table is locked"),
            ("LOCKED_SHAREDCACHE", 262, "database schema is locked: main"),
        ):
            self.assertTrue(SQLite().is_conflict(sqlite_error(code, message)), name)
        self.assertFalse(SQLite().is_conflict(sqlite_error(1811, "database is locked")))

    def test_failed_write_counts_as_a_full_disk(self):
        for code, message in ((13, "database or disk is full"), (778, "disk I/O error")):
            self.assertTrue(SQLite().is_full(sqlite_error(code, message)), code)


class WithoutCodeTests(SimpleTestCase):
    def test_only_the_whole_phrase_is_a_conflict(self):
        self.assertTrue(SQLite().is_conflict(OperationalError("stream error: database is locked")))
        self.assertFalse(SQLite().is_conflict(OperationalError("no such column: locked_until")))


class PyMySQLTests(SimpleTestCase):
    def test_mysql_code_counts_although_the_driver_reports_an_sqlstate(self):
        error = OperationalError(1054, "Unknown column 'subject'")
        error.__cause__ = type("Cause", (Exception,), {"sqlstate": "42S22"})()
        self.assertTrue(migrating.is_missing_table_or_column(error))


class ConnectorTests(SimpleTestCase):
    def test_limit_of_an_account_is_a_refusal_although_it_is_a_programming_error(self):
        text = "User 'site' has exceeded the 'max_user_connections' resource"
        for code, expected in ((1226, True), (1203, True), (1064, False)):
            with self.subTest(code):
                self.assertIs(sql.is_refusal(ProgrammingError(code, text, "42000")), expected)

    def test_limit_on_queries_is_no_refusal(self):
        text = "User 'site' has exceeded the 'max_questions' resource"
        self.assertFalse(sql.is_refusal(ProgrammingError(1226, text, "42000")))
