"""A connection that refuses queries sends none, whichever way its driver offers."""

from unittest import mock

from django.db import OperationalError, connection, connections
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from django_nobroker.worker.connections.jobs import refusing
from tests.support.statements import ask

TAGS = ["driver", "locks"]

# Of all the drivers. Not taken from the package, so that a name that it loses is missed.
METHODS = (
    "callproc",
    "copy",
    "copy_expert",
    "copy_from",
    "copy_to",
    "execute",
    "executemany",
    "stream",
)


class RefusingTests(TestCase):
    def check_each_method_is_refused(self):
        refuse = mock.Mock(side_effect=OperationalError("lost"))
        refusal = refusing.Refusal(connections["default"], refuse)
        refusal.apply()
        try:
            for open_cursor in (connection.cursor, connection.chunked_cursor):
                for name in METHODS:
                    with (
                        self.subTest(name, cursor=open_cursor.__name__),
                        open_cursor() as cursor,
                        self.assertRaisesMessage(OperationalError, "lost"),
                    ):
                        getattr(cursor, name)("SELECT 1")
        finally:
            refusal.lift()
        self.assertEqual(ask("SELECT 1"), 1)

    def test_each_way_of_sending_is_refused(self):
        self.check_each_method_is_refused()

    def test_each_way_of_sending_is_refused_while_queries_are_logged(self):
        with CaptureQueriesContext(connection):
            self.check_each_method_is_refused()
