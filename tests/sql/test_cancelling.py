"""Interrupting a session, and noticing that a PostgreSQL transaction has ended."""

import socket
from contextlib import suppress
from unittest import mock, skipUnless

from django.db import Error, connection, transaction
from django.test import SimpleTestCase, TransactionTestCase

from django_nobroker import sql
from django_nobroker.sql import cancelling
from django_nobroker.threaded_calls import call_on_threads
from django_nobroker.worker.connections import query_timeout
from django_nobroker.worker.connections.own.connection import Unreachable, WorkerConnection
from tests.concurrency.programs.proxy import Proxy
from tests.support.elsewhere import Elsewhere
from tests.support.statements import execute
from tests.support.timeouts import pass_time
from tests.support.work import Quiet, eventually

postgresql = skipUnless(sql.dialect(connection).name == "PostgreSQL", "needs PostgreSQL")
mysql = skipUnless(sql.dialect(connection).name == "MySQL", "needs MySQL or MariaDB")
CANCEL_REQUEST = (80877102).to_bytes(4)


class SessionTestCase(Quiet, TransactionTestCase):
    def connect(self, **settings):
        other = connection.copy()
        other.settings_dict.update(settings)
        self.addCleanup(other.close)
        other.ensure_connection()
        return other


class DescriptorTests(SimpleTestCase):
    def test_descriptor_that_another_file_has_got_is_not_the_sessions(self):
        with socket.socket() as driver, open(__file__) as file:
            session = cancelling.Session("default", driver)
            self.assertEqual(session.own_descriptor(), driver.fileno())
            with mock.patch.object(cancelling, "descriptor", return_value=file.fileno()):
                self.assertIsNone(session.own_descriptor())


@mysql
class KillTests(SessionTestCase):
    def setUp(self):
        super().setUp()
        self.other = self.connect()

    def test_statement_is_cancelled_on_the_same_server(self):
        def sleep():
            with suppress(connection.Database.OperationalError):
                driver.cursor().execute("SELECT SLEEP(120)")

        driver = self.other.connection
        session = cancelling.MySQLSession("default", driver)
        sleeping = (
            "SELECT 1 FROM information_schema.processlist"
            f" WHERE id = {driver.thread_id()} AND info = 'SELECT SLEEP(120)'"
        )
        other = Elsewhere(sleep)
        eventually(lambda: execute(sleeping))
        session.cancel()
        other.answer()
        self.assertTrue(self.other.is_usable())

    def test_session_is_ended_on_the_same_server(self):
        cancelling.MySQLSession("default", self.other.connection).end()
        eventually(lambda: not self.other.is_usable())

    def test_id_from_another_or_restarted_server_is_not_killed(self):
        host, port, started = "@@hostname", "@@port", "UUID_SHORT()"
        for real, former in ((host, "'old'"), (port, "1"), (started, f"({started} - (1 << 24))")):
            with self.subTest(real):
                # The session that has this ID now stands for another client's.
                driver = Answering(self.other.connection, real, former)
                session = cancelling.MySQLSession("default", driver)
                session.end()
                self.assertTrue(self.other.is_usable())

    def test_id_from_an_unidentified_server_is_not_killed(self):
        driver = Answering(self.other.connection, "@@port", "@@unknown")
        cancelling.MySQLSession("default", driver).end()
        self.assertTrue(self.other.is_usable())

    def test_server_is_identified_once_per_session(self):
        questions = "SHOW SESSION STATUS LIKE 'Questions'"
        worker = WorkerConnection("default")
        counts = [int(worker.run(lambda: execute(questions))[0][1]) for _ in range(3)]
        self.assertEqual(counts, [counts[0], counts[0] + 1, counts[0] + 2])


class Answering:
    """A driver's connection whose server has another value for an expression."""

    def __init__(self, driver, real, other):
        self.thread_id = driver.thread_id
        cursor = driver.cursor()
        self.cursor = lambda: mock.Mock(
            wraps=cursor, execute=lambda query: cursor.execute(query.replace(real, other))
        )


@postgresql
class InterruptTests(SessionTestCase):
    def test_unanswered_cancel_request_does_not_freeze_the_process(self):
        proxy = Proxy(connection.settings_dict["HOST"], connection.settings_dict["PORT"])
        self.addCleanup(proxy.close)
        other = self.connect(HOST="127.0.0.1", PORT=proxy.port, OPTIONS={"sslmode": "disable"})
        proxy.stall(CANCEL_REQUEST)
        if capabilities := getattr(connection.Database, "capabilities", None):
            self.enterContext(mock.patch.object(capabilities, "has_cancel_safe", lambda: False))
        session = cancelling.PostgreSQLSession("default", other.connection)
        self.assertFalse(call_on_threads([session.cancel], timeout=0.1))
        eventually(lambda: proxy.waiting)

    def test_pid_from_a_pooler_or_another_server_is_not_terminated(self):
        own, bystander = self.connect(), self.connect()
        own.cursor().execute("SELECT pg_advisory_lock(1)")
        session = cancelling.PostgreSQLSession("default", own.connection)
        session._pid = bystander.connection.info.backend_pid
        session.cancel = mock.Mock(side_effect=Error)
        session.end()
        eventually(lambda: execute("SELECT pg_try_advisory_xact_lock(1)")[0][0])
        self.assertTrue(bystander.is_usable())

    def test_busy_session_is_terminated_if_the_cancel_request_fails(self):
        own = self.connect()
        pid = own.connection.info.backend_pid
        [[port]] = execute(f"SELECT client_port FROM pg_stat_activity WHERE pid = {pid}")
        if port != cancelling.local_port(sql.descriptor(own.connection)):
            self.skipTest("needs a direct TCP connection")
        session = cancelling.PostgreSQLSession("default", own.connection)
        session.cancel = mock.Mock(side_effect=Error)
        sleeping = f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND wait_event = 'PgSleep'"
        other = Elsewhere(own.cursor().cursor.execute, "SELECT pg_sleep(120)")
        eventually(lambda: execute(sleeping))
        session.end()
        eventually(lambda: not execute(sleeping))
        self.assertRaises(own.Database.Error, other.answer)

    def test_worker_leaves_no_session_waiting_for_a_lock(self):
        def wait():
            with suppress(Unreachable):
                WorkerConnection("default").run(lambda: execute("SELECT pg_advisory_xact_lock(1)"))

        waiting = (
            "SELECT 1 FROM pg_stat_activity"
            " WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        self.connect().cursor().execute("SELECT pg_advisory_lock(1)")
        other = Elsewhere(wait)
        eventually(lambda: execute(waiting))
        pass_time(query_timeout.FIRST_TIMEOUT + 1)
        other.answer()
        eventually(lambda: not execute(waiting))


@postgresql
class SameTransactionTests(TransactionTestCase):
    def run_all(self, *steps):
        with transaction.atomic(), sql.dialect(connection).same_transaction(connection):
            for step in steps:
                step() if callable(step) else execute(step)

    def test_transaction_check_sends_no_statement(self):
        with self.assertNumQueries(3):  # With BEGIN and COMMIT.
            self.run_all("SELECT 1")

    def test_savepoints_and_blocks_do_not_end_the_transaction(self):
        self.run_all()
        self.run_all(lambda: connection.cursor().executemany("SELECT %s", []))
        self.run_all("SAVEPOINT a", "ROLLBACK TO a", "DO $$ DECLARE n int; BEGIN END $$")

    def test_ended_transaction_is_an_error(self):
        ends = ("COMMIT", "ROLLBACK", "ROLLBACK; BEGIN", "COMMIT AND CHAIN", "SELECT 1; END")
        for end in (*ends, lambda: connection.connection.rollback()):
            for after in ([], ["SELECT 2"]):
                with self.subTest(end), self.assertRaisesMessage(Error, "must not commit"):
                    self.run_all("SELECT 1", end, *after)
