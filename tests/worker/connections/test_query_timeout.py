"""An unanswered query times out without affecting other connections."""

import socket
import threading
from types import SimpleNamespace
from unittest import mock

from django.db import (
    Error,
    IntegrityError,
    InterfaceError,
    OperationalError,
    connection,
    connections,
)
from django.test import SimpleTestCase, TransactionTestCase, tag

from django_nobroker.worker.connections import query_timeout
from django_nobroker.worker.connections.own.connection import Unreachable, WorkerConnection
from django_nobroker.worker.connections.query_timeout import QueryTimeout, cut_overdue
from django_nobroker.worker.connections.replacing import take_own
from tests.concurrency.programs.proxy import Proxy
from tests.support.timeouts import pass_time
from tests.support.work import DEADLINE, Quiet, eventually


class DeadlineTests(SimpleTestCase):
    def setUp(self):
        self.session, self.server = socket.socketpair()
        self.addCleanup(self.session.close)
        self.addCleanup(self.server.close)
        # Only what is asked of Django's connection, or of the listener's.
        self.connection = SimpleNamespace(connection=self.session)
        self.timeout = QueryTimeout()

    def ask(self):
        """Wait for an answer as a driver does."""
        try:
            with self.timeout.on(self.connection):
                if not self.session.recv(1):
                    raise InterfaceError("the server closed the connection")
        except Error as error:
            self.error = error

    def call(self):
        thread = threading.Thread(target=self.ask)
        thread.start()
        self.addCleanup(thread.join, DEADLINE)
        eventually(lambda: query_timeout._watch.waits)
        return thread

    def test_unanswered_query_raises(self):
        thread = self.call()
        pass_time(query_timeout.FIRST_TIMEOUT + 1)
        thread.join(DEADLINE)
        self.assertIsInstance(self.error, OperationalError)
        self.assertEqual(str(self.error), "no response for 8 s")
        self.assertFalse(query_timeout._watch.waits)

    def test_query_answered_in_time_keeps_its_connection(self):
        thread = self.call()
        pass_time(query_timeout.FIRST_TIMEOUT / 2)
        self.server.send(b"1")
        thread.join(DEADLINE)
        pass_time(query_timeout.FIRST_TIMEOUT)
        self.server.send(b"2")
        self.assertEqual(self.session.recv(1), b"2")

    def test_timeout_grows_for_a_slow_server_up_to_a_limit(self):
        for _ in range(5):
            self.timeout.note_cut()
        self.assertEqual(self.timeout._seconds, query_timeout.LONGEST_TIMEOUT)
        pass_time(query_timeout.FORGET_AFTER + 1)
        with self.timeout.on(self.connection):
            self.assertEqual(self.timeout._seconds, query_timeout.FIRST_TIMEOUT)

    def test_statement_error_keeps_its_type(self):
        with self.assertRaises(IntegrityError), self.timeout.on(self.connection):
            pass_time(query_timeout.FIRST_TIMEOUT + 1)
            raise IntegrityError("twice")

    def test_connection_without_a_socket_never_times_out(self):
        # As on SQLite, which waits for its lock.
        self.connection.connection = object()
        with (
            self.assertRaisesMessage(OperationalError, "database is locked"),
            self.timeout.on(self.connection),
        ):
            pass_time(query_timeout.FIRST_TIMEOUT + 1)
            raise OperationalError("database is locked")
        self.assertEqual(self.timeout._seconds, query_timeout.FIRST_TIMEOUT)

    def test_replaced_connection_is_not_closed(self):
        with self.timeout.on(self.connection):
            self.connection.connection = None
            pass_time(query_timeout.FIRST_TIMEOUT + 1)
        self.server.send(b"1")
        self.assertEqual(self.session.recv(1), b"1")

    def test_time_while_the_process_is_suspended_does_not_count(self):
        with self.timeout.on(self.connection):
            later = query_timeout._watch.looked_at + 1000
            with mock.patch.object(query_timeout, "monotonic", return_value=later):
                cut_overdue()
        self.server.send(b"1")
        self.assertEqual(self.session.recv(1), b"1")
        query_timeout._watch.looked_at = query_timeout.monotonic()


@tag("locks")
class AnswerTests(Quiet, TransactionTestCase):
    """On the connections of Django's own backends."""

    def test_each_query_gets_the_full_timeout(self):
        with QueryTimeout().on(connection), connection.cursor() as cursor:
            for number in range(3):
                cursor.execute(f"SELECT {number}")
                self.assertEqual(cursor.fetchone(), (number,))
                pass_time(query_timeout.FIRST_TIMEOUT - 1)

    def test_handler_connection_has_a_connect_timeout(self):
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        connection.close()
        before = dict(connection.settings_dict["OPTIONS"])
        connect = mock.patch.object(
            connection.Database, "connect", side_effect=connection.Database.OperationalError
        )
        with connect as connecting, self.assertRaises(Unreachable):
            WorkerConnection("default").run(connection.ensure_connection)
        self.assertEqual(connecting.call_args.kwargs["connect_timeout"], 5)
        self.assertEqual(connection.settings_dict["OPTIONS"], before)

    @tag("dialect")
    def test_setup_queries_of_a_new_connection_time_out(self):
        # The statements by which Django, or the worker, sets up a session.
        words = {"postgresql": b"set_config", "mysql": b"lock_wait_timeout"}
        if connection.vendor not in words:
            self.skipTest("has no server")
        settings = connection.settings_dict
        proxy = Proxy(settings["HOST"], settings["PORT"])
        self.addCleanup(proxy.close)
        proxy.stall(words[connection.vendor])
        errors = []

        def ask():
            take_own("default")
            try:
                WorkerConnection("default").run(connection.introspection.table_names)
            except Unreachable as error:
                errors.append(str(error))
            finally:
                connections.close_all()

        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port), "TIME_ZONE": "Asia/Tokyo"}
        with mock.patch.dict(settings, through):
            thread = threading.Thread(target=ask, daemon=True)
            thread.start()
            eventually(lambda: proxy.waiting)
            eventually(lambda: query_timeout._watch.waits)
            pass_time(query_timeout.FIRST_TIMEOUT + 1)
            thread.join(DEADLINE)
        self.assertEqual(errors, ["no response for 8 s"])
