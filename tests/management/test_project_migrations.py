"""Which of the project's migrations a worker waits for."""

from unittest import mock

from django.db import connection, connections
from django.db.migrations.recorder import MigrationRecorder
from django.test import TestCase, override_settings, tag

from django_nobroker.management.project_migrations import why_not_ready


class OnlyGroups:
    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return db != "default" or model_name == "group"


class Nowhere:
    def allow_migrate(self, db, app_label, **hints):
        return False


@tag("any-database")
@override_settings(DATABASE_ROUTERS=[OnlyGroups()])
class RouterTests(TestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(connections.settings, other=connection.settings_dict))

    def forget(self, **lookups):
        MigrationRecorder(connection).migration_qs.filter(**lookups).delete()

    def test_app_that_is_never_migrated_on_default_is_not_awaited(self):
        self.forget(app="admin")
        self.assertEqual(why_not_ready(), "")

    def test_app_with_one_model_on_default_is_awaited(self):
        self.forget(app__in=["admin", "auth"])
        self.assertIn("not applied: auth.0001_initial", why_not_ready())

    def test_excluded_app_is_awaited_if_default_records_its_migrations(self):
        self.forget(app="admin", name__gte="0003")
        self.assertIn("not applied: admin.0003", why_not_ready())

    @override_settings(DATABASE_ROUTERS=[Nowhere()])
    def test_app_without_a_database_is_awaited_unless_default_was_never_migrated(self):
        self.forget(app="admin")
        self.assertIn("not applied: admin.0001_initial", why_not_ready())
        self.forget()
        self.assertEqual(why_not_ready(), "")
