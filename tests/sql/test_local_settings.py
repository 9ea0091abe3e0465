"""A short transaction's settings reach the server that has the jobs, and end with it."""

from contextlib import closing
from unittest import skipUnless

from django.db import connection, connections
from django.db.models import Func, TextField, Value
from django.test import TransactionTestCase

from django_nobroker import Job, Queue
from django_nobroker.sql.postgresql import PostgreSQL

EXPECTED = {"enable_seqscan": "off", "enable_sort": "off", "jit": "off", "lock_timeout": "1s"}


def current_settings():
    """Read the settings in a query of the job table, which Citus sends to the jobs' node."""
    columns = {
        name: Func(Value(name), function="current_setting", output_field=TextField())
        for name in EXPECTED
    }
    return Job.objects.values(**columns).get()


@skipUnless(connection.vendor == "postgresql", "needs PostgreSQL")
class ShortTransactionTests(TransactionTestCase):
    def setUp(self):
        Queue().enqueue({})

    def assertSettingsApply(self):
        usual, dialect = current_settings(), PostgreSQL()
        for _ in range(3):
            with dialect.short_transaction(connection):
                dialect.limit_lock_wait(connection)
                self.assertEqual(current_settings(), EXPECTED)
            self.assertEqual(current_settings(), usual)

    def test_settings_apply_until_the_commit(self):
        self.assertSettingsApply()

    def test_settings_apply_with_prepared_statements(self):
        if connection.Database.__name__ != "psycopg":
            self.skipTest("needs psycopg 3")
        self.addCleanup(connections.__setitem__, "default", connections["default"])
        for threshold in (0, 1):
            with self.subTest(threshold=threshold), closing(connection.copy()) as other:
                options = {"server_side_binding": True, "prepare_threshold": threshold}
                other.settings_dict["OPTIONS"].update(options)
                connections["default"] = other
                self.assertSettingsApply()
