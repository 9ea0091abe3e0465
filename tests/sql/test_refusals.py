"""A refused statement is explained with the database's reason, and without the row's values."""

from unittest import mock, skipUnless

from django.contrib.auth.models import Group, User
from django.db import DataError, IntegrityError, connection, models
from django.test import SimpleTestCase, TransactionTestCase, override_settings, tag
from django.test.utils import isolate_apps
from django.urls import reverse

from django_nobroker import Job, Queue, QueueError, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.sql import checks, mysql, refusals
from django_nobroker.testing import run_due


class ReasonTests(SimpleTestCase):
    def test_names_are_kept_and_values_are_cut(self):
        for message, expected in [
            ('violates constraint "c"\nDETAIL: Failing row (x)', 'violates constraint "c"'),
            (
                'invalid syntax for type integer: "a" table "b"',
                "invalid syntax for type integer: …",
            ),
            ("Duplicate entry 'it's\nx' for key 'name'", "Duplicate entry … for key 'name'"),
            ("Column 'queue' can't be null", "Column 'queue' can't be null"),
        ]:
            self.assertEqual(refusals.reason(DataError(1, message)), f"DataError: {expected}")


class ServerTests(TransactionTestCase):
    def test_real_error_names_the_column_and_not_the_value(self):
        Group.objects.create(name="private")
        with self.assertRaises(IntegrityError) as caught:
            Group.objects.create(name="private")
        self.assertIn("name", refusals.reason(caught.exception))
        self.assertNotIn("private", refusals.reason(caught.exception))

    @skipUnless(connection.vendor == "mysql", "for MySQL")
    def test_statement_binlog_replaces_the_advice_on_isolation(self):
        self.addCleanup(connection.close)
        with connection.cursor() as cursor:
            cursor.execute("SET SESSION binlog_format = 'STATEMENT'")
            cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        # Only a restart of the server can turn the binary log on.
        query = mysql.LOGS_STATEMENTS.replace("@@log_bin", "1")
        with mock.patch.object(mysql, "LOGS_STATEMENTS", query):
            found = {problem.id for problem in mysql.MySQL().server_problems(connection)}
        self.assertEqual(found - {"nobroker.W004"}, {"nobroker.W011"})


class ForeignKeyTests(TransactionTestCase):
    def setUp(self):
        with isolate_apps("tests") as apps:

            class Export(models.Model):
                job = models.ForeignKey(Job, models.SET_NULL, null=True, related_name="+")
                loose = models.ForeignKey(
                    Job, models.DO_NOTHING, db_constraint=False, related_name="+"
                )

        def edit(method):
            with connection.schema_editor() as editor:
                getattr(editor, method)(Export)

        self.enterContext(mock.patch.object(refusals, "apps", apps))
        edit("create_model")
        self.addCleanup(edit, "delete_model")
        self.job = Queue().enqueue(1)
        run_due(handler=lambda job: None)
        Export.objects.create(job_id=self.job.pk, loose_id=self.job.pk)

    def test_check_warns_of_the_field_with_a_constraint(self):
        [warning] = checks.check_foreign_keys()
        self.assertEqual((warning.id, str(warning.obj)), ("nobroker.W010", "tests.Export.job"))
        self.assertIn("subject", warning.hint)

    def test_delete_names_the_table(self):
        for kind in (QueueError, IntegrityError):
            with self.assertRaisesRegex(kind, "tests_export.*subject"):
                transitions.delete(Job.objects.all())

    @tag("lengthy")
    def test_discard_in_the_admin_names_the_table(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        url = reverse("admin:nobroker_job_act", args=[self.job.pk, "discard"])
        with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
            response = self.client.post(url, {"confirmed": "yes"}, follow=True)
        self.assertContains(response, "tests_export")

    @override_settings(NOBROKER={"KEEP_DONE": 0.5})
    def test_pruning_names_the_table(self):
        Job.objects.update(finished_at=Ahead(-3600))
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            run_due()
        self.assertRegex(logs.output[0], "Deleting old jobs failed: IntegrityError.*tests_export")
