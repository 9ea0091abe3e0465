"""Limits of MySQL's and MariaDB's servers: what a statement holds, and what clusters refuse."""

from contextlib import contextmanager
from unittest import mock, skipUnless

from django.db import IntegrityError, OperationalError, connection, transaction
from django.test import TransactionTestCase

from django_nobroker import Queue, SerializationError, sql
from django_nobroker.sql import checks, mysql, mysql_locks, mysql_packets
from django_nobroker.sql.session_values import ATTRIBUTE, asked

DIALECT = sql.dialect(connection)
LARGE = "x" * 3_000_000


@contextmanager
def answering(part, answer):
    """Let the server give this answer, or raise it, to queries that contain `part`."""

    def ask(connection, query, params=None):
        if part not in query:
            return asked(connection, query, params)
        if isinstance(answer, Exception):
            raise answer
        return answer

    with (
        mock.patch.object(mysql, "asked", ask),
        mock.patch.object(mysql_locks, "asked", ask),
        mock.patch.object(mysql_packets, "asked", ask),
    ):
        yield


@skipUnless(DIALECT.name == "MySQL", "for MySQL and MariaDB")
class PacketTests(TransactionTestCase):
    def begin_small(self):
        """Let this session have begun when a statement could hold less."""
        connection.close()
        connection.ensure_connection()
        values = {"SELECT @@max_allowed_packet": 2_000_000}
        setattr(connection, ATTRIBUTE, (connection.connection, values))

    def test_payload_over_max_allowed_packet_is_refused(self):
        self.begin_small()
        payloads = [[LARGE], ["x" * 1_500_000, '"' * 1_100_000]]
        with answering("@@GLOBAL", 2_000_000):
            for each in payloads:
                with self.assertRaisesMessage(SerializationError, "Raise the limit"):
                    Queue().enqueue_many(each)
            with self.assertRaisesMessage(SerializationError, "Raise the limit"):
                DIALECT.refuse_large(connection, LARGE, "The return value")
            self.assertTrue(Queue().enqueue("x" * 1_900_000).id)

    def test_raised_packet_limit_applies_at_once(self):
        for options in ({}, {"job_id": "a"}):
            with self.subTest(options):
                self.begin_small()
                self.assertEqual(Queue().enqueue(LARGE, **options).payload, LARGE)

    def test_raised_packet_limit_applies_after_an_open_transaction(self):
        self.begin_small()
        with transaction.atomic(), self.assertRaisesMessage(SerializationError, "Try again"):
            Queue().enqueue(LARGE)
        # As Django does at the end of a request.
        connection.close_if_unusable_or_obsolete()
        with transaction.atomic():
            self.assertTrue(Queue().enqueue(LARGE).id)


@skipUnless(DIALECT.name == "MySQL", "for MySQL and MariaDB")
class ClusterTests(TransactionTestCase):
    def test_keys_work_where_get_lock_is_prohibited(self):
        denied = OperationalError(
            1105,
            "Percona-XtraDB-Cluster prohibits use of GET_LOCK with pxc_strict_mode = ENFORCING",
        )
        with answering("_LOCK(", denied):
            self.assertTrue(Queue().enqueue(1, job_id="a").created)
            self.assertFalse(Queue().enqueue(1, job_id="a").created)
            with transaction.atomic():
                self.assertTrue(Queue().enqueue(1, job_id="b").created)

    def test_other_get_lock_errors_propagate(self):
        with (
            answering("GET_LOCK(", OperationalError(2013, "Lost connection")),
            self.assertRaises(OperationalError),
        ):
            Queue().enqueue(1, job_id="a")


@skipUnless(DIALECT.name == "MySQL", "for MySQL and MariaDB")
class FloorTests(TransactionTestCase):
    def test_too_old_mysql_fails_the_check(self):
        for version, expected in (((8, 0, 22), ["nobroker.E010"]), ((8, 0, 25), [])):
            old = mock.Mock(mysql_server_info="8.0", vendor="mysql", display_name="MySQL")
            old.get_database_version.return_value = version
            self.assertEqual([error.id for error in checks._version(old)], expected)


@skipUnless(DIALECT.name == "MySQL", "for MySQL and MariaDB")
class CharacterSetTests(TransactionTestCase):
    def test_text_that_the_session_cannot_send_does_not_look_like_an_outage(self):
        if not connection.mysql_is_mariadb:
            self.skipTest("MySQL has other errors for such text")
        Queue().enqueue(1)
        job = Queue().lease_one()
        self.addCleanup(connection.close)
        with connection.cursor() as cursor:
            cursor.execute("SET NAMES utf8mb3")
        with self.assertRaises(IntegrityError):
            job.set_progress(0.5, "\N{PEAR}")
