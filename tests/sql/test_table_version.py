"""The version of the tables: written by migrate, current where it is missing."""

from io import StringIO

from django.core.management import call_command
from django.core.management.sql import emit_post_migrate_signal
from django.db import connection
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.models import FORMAT_VERSION, Format, Job, WorkerProcess
from django_nobroker.sql import table_version
from django_nobroker.tasks import SUPPORTED


class VersionTests(TestCase):
    def test_missing_format_row_means_the_current_version(self):
        Format.objects.all().delete()
        self.assertEqual(table_version.version("default"), FORMAT_VERSION)

    def test_migrate_writes_the_version(self):
        Format.objects.all().delete()
        emit_post_migrate_signal(verbosity=0, interactive=False, db="default")
        self.assertEqual(Format.objects.get().version, FORMAT_VERSION)

    def test_migrate_raises_an_older_version(self):
        Format.objects.update_or_create(
            key=table_version.KEY, defaults={"version": FORMAT_VERSION - 1}
        )
        table_version.write("default")
        self.assertEqual(Format.objects.get().version, FORMAT_VERSION)

    def test_migrate_keeps_a_newer_version(self):
        Format.objects.update_or_create(key=table_version.KEY, defaults={"version": 99})
        table_version.write("default")
        self.assertEqual(table_version.version("default"), 99)


class MissingTablesTests(TransactionTestCase):
    def test_missing_table_asks_for_migrate(self):
        with connection.schema_editor() as editor:
            editor.alter_db_table(WorkerProcess, "nobroker_worker", "elsewhere_worker")
        try:
            with self.assertRaisesMessage(DatabaseNotReady, "nobroker_worker: run manage.py"):
                table_version.version("default")
        finally:
            with connection.schema_editor() as editor:
                editor.alter_db_table(WorkerProcess, "elsewhere_worker", "nobroker_worker")

    @tag("lengthy")
    def test_missing_column_asks_for_migrate(self):
        rename = "ALTER TABLE nobroker_worker RENAME COLUMN {} TO {}"
        with connection.cursor() as cursor:
            cursor.execute(rename.format("charted", "elsewhere"))
        try:
            with self.assertRaisesMessage(DatabaseNotReady, "column charted in nobroker_worker"):
                table_version.version("default")
            # The new code, before it migrates.
            if SUPPORTED:
                call_command("nobroker_check", stdout=StringIO())
        finally:
            with connection.cursor() as cursor:
                cursor.execute(rename.format("elsewhere", "charted"))

    def test_missing_tables_are_distinguished_from_other_errors(self):
        with connection.schema_editor() as editor:
            editor.alter_db_table(Format, "nobroker_meta", "elsewhere_meta")
            editor.alter_db_table(Job, "nobroker_job", "elsewhere_job")
        try:
            with self.assertRaisesMessage(DatabaseNotReady, "manage.py migrate"):
                table_version.version("default")
            table_version.write("default")
        finally:
            with connection.schema_editor() as editor:
                editor.alter_db_table(Format, "elsewhere_meta", "nobroker_meta")
                editor.alter_db_table(Job, "elsewhere_job", "nobroker_job")
        self.assertEqual(table_version.version("default"), FORMAT_VERSION)
