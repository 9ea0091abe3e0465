from contextlib import contextmanager
from unittest import TestCase

from django.contrib.contenttypes.models import ContentType
from django.core.checks import run_checks
from django.db import connection
from django.test import override_settings
from django_tenants.test.cases import TenantTestCase
from django_tenants.utils import schema_context

from django_nobroker import Job, QueueError, forget_tenant, schedule, task
from django_nobroker.testing import run_due
from django_nobroker.transitions import periodic
from tests.docs.pages import page
from tests.support.statements import execute
from tests.support.tenant_cases import SHARED, TenantCases, plain, seen
from tests.support.work import states, work

from .models import Customer, Domain, Note


@task
def reports_tenant():
    seen.append(connection.tenant)


@task
def reports_session():
    seen.append(connection.connection is not None)


def setUpModule():
    with connection.schema_editor() as editor:
        for model in (Customer, Domain, Note):
            editor.create_model(model)
    Note.objects.create(text="public")
    for name in ("acme", "globex"):
        Customer.objects.bulk_create([Customer(schema_name=name)])
        execute(f"CREATE SCHEMA {name}")
        execute(f"CREATE TABLE {name}.tenants_note AS SELECT 1 AS id, '{name}' AS text")


@contextmanager
def changed(statement, reverse):
    execute(statement)
    try:
        yield
    finally:
        execute(reverse)


class SchemaCases(TenantCases, TestCase):
    without_tenant = "public"
    select = staticmethod(schema_context)
    key = staticmethod(str)

    def without_row(self, name):
        rename = "UPDATE tenants_customer SET schema_name = '{}' WHERE schema_name = '{}'"
        return changed(rename.format("away", name), rename.format(name, "away"))

    def test_jobs_wait_for_a_missing_schema(self):
        rename = "ALTER SCHEMA {} RENAME TO {}"
        absence = changed(rename.format("acme", "away"), rename.format("away", "acme"))
        self.check_jobs_wait_for_their_tenant(absence)

    def test_job_has_the_tenants_row(self):
        with schema_context("acme"):
            reports_tenant.enqueue()
        work()
        self.assertEqual(seen, [Customer.objects.get(schema_name="acme")])

    def test_sync_job_gives_the_connection_of_the_read_back_only_if_it_is_shared(self):
        for options in ({"concurrency": 2}, SHARED):
            with schema_context("acme"):
                reports_session.enqueue()
            work(**options)
        self.assertEqual(seen, [True, False])

    def test_subject_finds_the_scheduled_job_only_in_the_schedules_schema(self):
        row = ContentType(pk=1)
        jobs = []
        for name in ("acme", "globex", "public"):
            with schema_context(name):
                schedule(f"pull:{name}", plain, args=[name], every=3600, subject=row)
            jobs.append(periodic.run_now("default", f"pull:{name}"))
        with schema_context("acme"):
            Job.objects.about(row).cancel()
        self.assertEqual(states(*jobs), ["cancelled", "ready", "ready"])

    def test_check_passes_if_each_schema_has_its_own_jobs(self):
        with override_settings(NOBROKER={}, TENANT_APPS=["django_nobroker"]):
            self.assertNotIn("nobroker.E017", [error.id for error in run_checks()])

    def test_forget_tenant_refuses_the_public_schema_and_a_primary_key(self):
        for value in ("public", 1):
            self.assertRaisesRegex(QueueError, "schema_name", forget_tenant, value)

    def test_guide_removes_a_tenant_with_its_jobs(self):
        blocks = page("docs/how-to/tenants.md").blocks
        [block] = [block for block in blocks if block.file == "customers.leaving"]
        exec(block.text, recipe := {})
        [tenant] = Customer.objects.bulk_create([Customer(schema_name="initech")])
        with tenant:
            plain.enqueue("job")
        recipe["remove"](tenant)
        self.assertEqual((Job.objects.count(), Customer.objects.count()), (0, 2))


class LibraryTestCaseCases(TenantTestCase):
    def test_run_due_runs_a_job_as_the_tests_tenant(self):
        Job.objects.all().delete()
        seen.clear()
        reports_tenant.enqueue()
        run_due()
        self.assertEqual(seen, [self.tenant])
        self.assertIs(connection.tenant, self.tenant)
