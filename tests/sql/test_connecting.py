"""The worker's own connections use the project's settings, and have timeouts."""

import socket
import threading
from types import SimpleNamespace
from unittest import mock

from django.db import OperationalError, connection
from django.test import SimpleTestCase, TransactionTestCase

from django_nobroker import sql
from django_nobroker.sql import connecting
from tests.concurrency.programs.proxy import Proxy
from tests.support.work import DEADLINE

SETTINGS = {
    "mysql": ("SELECT @@innodb_lock_wait_timeout", 1),
    "sqlite": ("PRAGMA busy_timeout", 5000),
}


class OwnConnectionTests(TransactionTestCase):
    def own(self, **options):
        with mock.patch.dict(connection.settings_dict["OPTIONS"], options):
            own = sql.own_connection("default")
        self.addCleanup(own.close)
        return own

    def test_own_connection_has_a_short_lock_timeout(self):
        if connection.vendor not in SETTINGS:
            self.skipTest("PostgreSQL leaves locked rows out")
        statement, expected = SETTINGS[connection.vendor]
        own = self.own()
        for _ in range(2):
            with own.cursor() as cursor:
                cursor.execute(statement)
                self.assertEqual(cursor.fetchone()[0], expected)
            own.close()

    def test_options_can_only_shorten_the_connect_timeout(self):
        if connection.vendor == "sqlite":
            self.skipTest("has no server")
        self.assertEqual(self.own().get_connection_params()["connect_timeout"], 5)
        for given, expected in ((3, 3), ("3", 3), (0, 5), (-1, 5), (60, 5), (None, 5)):
            with self.subTest(given):
                own = self.own(connect_timeout=given)
                self.assertEqual(own.get_connection_params()["connect_timeout"], expected)
        self.assertNotIn("connect_timeout", connection.settings_dict["OPTIONS"])

    def test_driver_setup_queries_time_out(self):
        if connection.vendor != "mysql":
            self.skipTest("its driver alone asks anything")
        settings = connection.settings_dict
        proxy = Proxy(settings["HOST"], settings["PORT"])
        self.addCleanup(proxy.close)
        proxy.stall(b"SET NAMES")
        # So that the test fails instead of hanging.
        late = threading.Timer(DEADLINE, proxy.cut)
        late.start()
        self.addCleanup(late.cancel)
        through = {"HOST": "127.0.0.1", "PORT": str(proxy.port)}
        with (
            mock.patch.dict(settings, through),
            mock.patch.dict(connecting.READING, mysql={"read_timeout": 1}),
            self.assertRaises(OperationalError),
        ):
            self.own().ensure_connection()
        self.assertTrue(proxy.waiting)
        self.assertFalse(proxy.is_cut)

    def test_own_connection_bypasses_the_pool(self):
        if connection.vendor != "postgresql":
            self.skipTest("has no pool")
        own = self.own(pool=True)
        # psycopg_pool is neither used nor needed.
        own.ensure_connection()
        self.assertTrue(own.is_usable())


class SocketTests(SimpleTestCase):
    def test_closed_pymysql_socket_has_pending_input(self):
        client, server = socket.socketpair()
        session = SimpleNamespace(_sock=client)
        with client, server:
            self.assertEqual(sql.descriptor(session), client.fileno())
            self.assertFalse(sql.has_pending_input(session))
            server.close()
            self.assertTrue(sql.has_pending_input(session))

    def test_closed_pymysql_session_has_no_descriptor(self):
        self.assertIsNone(sql.descriptor(SimpleNamespace(_sock=None)))
