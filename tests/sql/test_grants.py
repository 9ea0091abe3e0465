"""A user who may use only some of the tables."""

from unittest import mock, skipUnless

from django.db import connection
from django.test import TransactionTestCase

from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.sql import table_version
from tests.support.roles import Role
from tests.support.statements import execute


@skipUnless(connection.vendor == "mysql", "other databases report the missing privilege")
class GrantTests(TransactionTestCase):
    def test_error_for_a_hidden_table_names_the_grant(self):
        role = Role(self)
        execute(f"REVOKE ALL, GRANT OPTION FROM {role.name}")
        for table in set(connection.introspection.table_names()) - {"nobroker_log"}:
            execute(f"GRANT SELECT ON {table} TO {role.name}")
        connection.close()
        self.addCleanup(connection.close)
        with (
            mock.patch.dict(connection.settings_dict, role.settings),
            self.assertRaisesRegex(DatabaseNotReady, r"nobroker_log: .*migrate.* grant this user"),
        ):
            table_version.version("default")
