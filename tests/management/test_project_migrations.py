"""Which of the project's migrations a worker waits for."""

from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from django.test import TestCase, override_settings, tag

from django_nobroker.management.project_migrations import why_not_ready


class OnlyGroups:
    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return model_name == "group"


@tag("any-database")
@override_settings(DATABASE_ROUTERS=[OnlyGroups()])
class RouterTests(TestCase):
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
