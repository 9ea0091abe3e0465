from contextlib import contextmanager
from unittest import TestCase, mock

from django.core.exceptions import ImproperlyConfigured
from django.db import connection
from django.test import override_settings
from django_multitenant.utils import set_current_tenant

from django_nobroker import Job, QueueError, forget_tenant
from django_nobroker.middleware import DjangoMultitenantMiddleware
from django_nobroker.testing import run_due
from tests.support.statements import execute
from tests.support.tenant_cases import TenantCases, plain, seen
from tests.support.work import work

from .models import Note, Organization

KEYS = {"acme": 7, "globex": 70, "initech": 8}


class ReadsFromReplica:
    def db_for_read(self, model, **hints):
        return "replica" if model is Organization else None


def setUpModule():
    with connection.schema_editor() as editor:
        for model in (Organization, Note):
            editor.create_model(model)
    for name, key in KEYS.items():
        Organization.objects.bulk_create([Organization(pk=key)])
        Note.objects.bulk_create([Note(organization_id=key, text=name)])


@contextmanager
def selected(tenant):
    set_current_tenant(tenant)
    try:
        yield
    finally:
        set_current_tenant(None)


@contextmanager
def changed(column, before, after, key):
    update = f"UPDATE organizations_organization SET {column} = %s WHERE abs(id) = %s"
    execute(update, [after, key])
    try:
        yield
    finally:
        execute(update, [before, key])


class OrganizationCases(TenantCases, TestCase):
    without_tenant = "acme globex initech"
    key = staticmethod(KEYS.get)

    def select(self, name):
        return selected(Organization(pk=KEYS[name]))

    def without_row(self, name):
        return changed("id", KEYS[name], -KEYS[name], KEYS[name])

    def test_jobs_wait_for_a_hidden_row(self):
        self.check_jobs_wait_for_their_tenant(changed("is_active", True, False, KEYS["acme"]))

    def test_row_of_a_tenant_stands_for_it(self):
        with selected(Note.objects.get(text="globex")):
            plain.enqueue("job")
        work()
        self.assertEqual(seen, [("job", "globex")])

    def test_job_of_a_list_runs_with_those_that_remain(self):
        with selected([Organization(pk=70), Organization(pk=7)]):
            plain.enqueue("both")
            work()
            plain.enqueue("one")
        with self.without_row("acme"):
            self.assertEqual(forget_tenant(7), (0, {}))
            work()
        self.assertEqual(seen, [("both", "acme globex"), ("one", "globex")])

    def test_job_of_a_row_that_was_just_deleted_does_not_run(self):
        with selected(Organization(pk=None)):
            result = plain.enqueue("job")
        work()
        self.assertEqual(seen, [])
        self.assertIn("is deleted", Job.objects.get(pk=result.id).last_error)

    def test_list_of_one_tenant_is_forgotten_by_its_key(self):
        with selected([Organization(pk=7)]):
            plain.enqueue("job")
        self.assertRaisesRegex(QueueError, "primary key, not 'acme'", forget_tenant, "acme")
        self.assertEqual(forget_tenant("07")[0], 1)

    def test_row_is_read_from_the_primary(self):
        with self.select("acme"):
            plain.enqueue("job")
        with override_settings(DATABASE_ROUTERS=[ReadsFromReplica()]):
            run_due()
        self.assertEqual(seen, [("job", "acme")])

    def test_second_model_of_tenants_is_refused(self):
        with mock.patch.object(Note, "tenant_id", "id"):
            self.assertRaisesRegex(ImproperlyConfigured, "there are 2", DjangoMultitenantMiddleware)
