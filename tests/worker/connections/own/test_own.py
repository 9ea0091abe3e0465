"""A worker's connection retries conflicts, reconnects, and logs each outage once."""

from unittest import mock, skipUnless

from django.contrib.auth.models import Group
from django.db import (
    DataError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connection,
    connections,
    transaction,
)
from django.test import TestCase, TransactionTestCase, override_settings

from django_nobroker import sql
from django_nobroker.output import repeats
from django_nobroker.worker.connections import idle
from django_nobroker.worker.connections.own.connection import (
    LONGEST_PAUSE,
    Unreachable,
    WorkerConnection,
)
from django_nobroker.worker.connections.replacing import discard
from tests.support.roles import forget_shortages
from tests.support.work import Quiet

TAGS = ["driver"]


class Failing:
    """Work that fails with each of these errors in turn, then succeeds."""

    def __init__(self, *errors):
        self.errors = list(errors)
        self.calls = 0

    def __call__(self):
        self.calls += 1
        if self.errors:
            raise self.errors.pop(0)
        return "done"


class WorkerConnectionTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.db = WorkerConnection("default")
        self.addCleanup(discard, "default")

    def test_run_returns_the_result(self):
        self.assertEqual(self.db.run(lambda: 5), 5)
        self.assertEqual(self.db.retry_delay, 0.0)

    def test_statement_error_propagates(self):
        for error in (IntegrityError("twice"), DataError("too long"), ValueError("ours")):
            with self.subTest(error=repr(error)):
                work = Failing(error)
                with self.assertRaises(type(error)):
                    self.db.run(work)
                self.assertEqual(work.calls, 1)
                self.assertEqual(self.db.retry_delay, 0.0)

    def test_conflict_is_retried(self):
        conflict = mock.patch.object(
            type(sql.dialect(connection)), "is_conflict", lambda self, error: True
        )
        work = Failing(OperationalError("deadlock"), OperationalError("deadlock"))
        with conflict:
            self.assertEqual(self.db.run(work), "done")
        self.assertEqual(work.calls, 3)

    def test_endless_conflicts_raise_unreachable(self):
        conflict = mock.patch.object(
            type(sql.dialect(connection)), "is_conflict", lambda self, error: True
        )
        with conflict, self.assertRaises(Unreachable):
            self.db.run(Failing(*[OperationalError("deadlock")] * 1000))

    def test_broken_connection_is_replaced(self):
        for error in (OperationalError("gone away"), InterfaceError("closed")):
            with self.subTest(error=repr(error)):
                before = connections["default"]
                last_break = idle._last_break
                with self.assertRaises(Unreachable):
                    self.db.run(Failing(error))
                self.assertGreater(self.db.retry_delay, 0.0)
                self.assertGreater(idle._last_break, last_break)
                self.assertIsNot(connections["default"], before)
                self.assertEqual(self.db.run(Group.objects.count), 0)
                self.assertEqual(self.db.retry_delay, 0.0)

    @forget_shortages()
    def test_full_server_is_logged_once(self):
        error = OperationalError('FATAL: too many connections for role "shop"')
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            for _ in range(2):
                with self.assertRaises(Unreachable):
                    self.db.run(Failing(error))
        [hint] = logs.output
        self.assertIn("Allow more connections, or lower --concurrency", hint)

    def test_closed_connection_raises_unreachable_and_reconnects(self):
        connection.ensure_connection()
        connection.connection.close()
        with self.assertRaises(Unreachable):
            self.db.run(Group.objects.count)
        self.assertEqual(self.db.run(Group.objects.count), 0)

    def test_outage_and_recovery_are_each_logged_once(self):
        with self.assertLogs("django_nobroker", "WARNING") as log:
            for _ in range(3):
                with self.assertRaises(Unreachable):
                    self.db.run(Failing(OperationalError("gone away")))
            self.db.run(lambda: "asks nothing of the database")
            self.db.run(Group.objects.count)
            self.db.run(Group.objects.count)
        self.assertEqual(len(log.output), 2)
        self.assertIn("gone away", log.output[0])
        self.assertIn("reconnected", log.output[1])

    def test_new_reason_and_later_outage_are_logged_at_once(self):
        with self.assertLogs("django_nobroker", "WARNING") as log:
            for now, text in [(0, "gone away"), (1, "bad password"), (86400, "gone away")]:
                with (
                    mock.patch.object(repeats, "monotonic", return_value=now),
                    self.assertRaises(Unreachable),
                ):
                    self.db.run(Failing(OperationalError(text)))
        first, second, later = log.output
        self.assertIn("bad password", second)
        self.assertEqual(later, first)

    def test_repeated_refusal_is_logged_once_and_then_as_a_count(self):
        db = WorkerConnection("default", activity="polling for jobs")
        with self.assertLogs("django_nobroker", "ERROR") as log:
            for now, text in [(0, "a"), (1, "a"), (2, "b"), (60, "a"), (61, "a")]:
                with mock.patch.object(repeats, "monotonic", return_value=now):
                    db.log_refusal(DataError(text))
            db.close()
        first, other, count, rest = (record.getMessage() for record in log.records)
        self.assertEqual(first, "Polling for jobs failed: DataError: a. Retrying.")
        self.assertIn("DataError: b", other)
        self.assertEqual(count, f"{first} This happened 2 more time(s) in the last 60 s.")
        self.assertIn("1 more time", rest)

    @mock.patch.object(repeats, "monotonic", lambda: 0.0)
    def test_writes_that_fail_between_working_reads_are_logged_once(self):
        for is_full, last, lines in [(True, "free disk space", 1), (False, "reconnected", 2)]:
            db = WorkerConnection("default")
            with (
                mock.patch.object(type(sql.dialect(connection)), "is_full", return_value=is_full),
                self.assertLogs("django_nobroker", "WARNING") as log,
            ):
                for _ in range(5):
                    with self.assertRaises(Unreachable):
                        db.run(Failing(OperationalError("cannot write\nDETAIL: a row")))
                    db.run(Group.objects.count)
            self.assertEqual(len(log.output), lines)
            self.assertIn("while saving outcomes: cannot write. ", log.output[0])
            self.assertIn(last, log.output[-1])

    @skipUnless(connection.vendor == "sqlite", "Requires SQLite.")
    def test_read_only_file_is_not_said_to_be_back(self):
        def write():
            with connection.cursor() as cursor:
                cursor.execute("PRAGMA query_only = ON")
                try:
                    Group.objects.create(name="a")
                finally:
                    cursor.execute("PRAGMA query_only = OFF")

        db = WorkerConnection("default")
        with self.assertLogs("django_nobroker", "WARNING") as log:
            with self.assertRaises(Unreachable):
                db.run(write)
            db.run(Group.objects.count)
        [line] = log.output
        self.assertIn("readonly database. Check the permissions", line)

    @mock.patch.object(repeats, "monotonic", lambda: 0.0)
    def test_only_an_ongoing_outage_is_logged_at_close(self):
        for has_ended, last in [(True, "reconnected"), (False, "2 more time")]:
            db = WorkerConnection("default")
            with self.assertLogs("django_nobroker", "WARNING") as log:
                for _ in range(3):
                    with self.assertRaises(Unreachable):
                        db.run(Failing(OperationalError("gone away")))
                if has_ended:
                    db.run(Group.objects.count)
                db.close()
            self.assertIn(last, log.output[-1])

    @mock.patch.object(repeats, "monotonic", lambda: 0.0)
    def test_second_failure_to_connect_is_logged_like_the_first(self):
        refusing = mock.patch.object(sql, "open_connection", side_effect=OperationalError("down"))
        for _ in range(2):
            connection.close()
            with self.assertLogs("django_nobroker", "WARNING") as log:
                with refusing, self.assertRaises(Unreachable):
                    self.db.run(Group.objects.count)
                self.db.run(Group.objects.count)
            self.assertEqual(["cannot use" in line for line in log.output], [True, False])

    def test_each_failure_lengthens_the_pause_up_to_a_limit(self):
        pauses = []
        for _ in range(12):
            with self.assertRaises(Unreachable):
                self.db.run(Failing(OperationalError("gone away")))
            pauses.append(self.db._pause)
            self.assertTrue(0 < self.db.retry_delay <= LONGEST_PAUSE)
        self.assertEqual(pauses, sorted(pauses))
        self.assertEqual(pauses[-1], LONGEST_PAUSE)
        self.db.run(Group.objects.count)
        self.assertEqual(self.db.retry_delay, 0.0)

    def test_failed_transaction_is_rolled_back(self):
        def work():
            with transaction.atomic():
                Group.objects.create(name="half")
                raise OperationalError("gone away")

        with self.assertRaises(Unreachable):
            self.db.run(work)
        self.assertFalse(Group.objects.exists())

    @override_settings(DEBUG=True)
    def test_query_log_does_not_grow(self):
        for _ in range(50):
            self.db.run(Group.objects.count)
        self.assertLessEqual(len(connection.queries_log), 2)

    def test_close_closes_the_connection(self):
        connection.ensure_connection()
        self.db.close()
        self.assertIsNone(connection.connection)


class InTransactionTests(Quiet, TestCase):
    """Inside a test's own transaction nothing is repeated, dropped or closed."""

    def test_error_inside_a_test_transaction_is_not_retried(self):
        work = Failing(OperationalError("deadlock"))
        with self.assertRaises(OperationalError):
            WorkerConnection("default").run(work)
        self.assertEqual(work.calls, 1)
        self.assertTrue(connection.in_atomic_block)

    def test_close_keeps_a_test_transaction_open(self):
        WorkerConnection("default").close()
        Group.objects.create(name="still there")


class DiscardTests(TransactionTestCase):
    def test_discard_resets_a_connection_in_any_state(self):
        def leave_open():
            transaction.atomic().__enter__()
            Group.objects.create(name="left over")

        def autocommit_off():
            transaction.set_autocommit(False)

        def closed_below():
            connection.ensure_connection()
            connection.connection.close()

        for state in (leave_open, autocommit_off, closed_below, connection.close):
            with self.subTest(state.__name__):
                state()
                discard("default")
                self.assertTrue(connection.get_autocommit())
                self.assertFalse(connection.in_atomic_block)
                self.assertFalse(Group.objects.exists())
