"""With django-tenants, the users of a tenant have no access to a shared job table."""

from django.contrib import admin
from django.contrib.auth.models import User
from django.test import RequestFactory, TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Queue, views
from tests.support.admin.users import schema


class TenantTests(TestCase):
    def setUp(self):
        self.owner = User.objects.create_superuser("owner")
        self.client.force_login(self.owner)
        self.url = reverse("admin:nobroker_job_change", args=[Queue().enqueue(1).pk])

    @schema("south")
    def test_tenant_superuser_is_refused(self):
        models = [each._meta for each in admin.site._registry if each._meta.app_label == "nobroker"]
        names = [f"{opts.model_name}_changelist" for opts in models]
        names += ["schedule_add", "job_tasks", "job_cells", "job_log", "deadletter_groups"]
        for url in [self.url, *(reverse(f"admin:nobroker_{name}") for name in names)]:
            with self.subTest(url):
                self.assertEqual(self.client.get(url).status_code, 403)
                self.assertEqual(self.client.post(url).status_code, 403)
        self.assertNotContains(self.client.get(reverse("admin:index")), "/nobroker/")
        request = RequestFactory().get("/")
        request.user = self.owner
        self.assertEqual(views.metrics(request).status_code, 401)

    @tag("lengthy")
    def test_public_schema_and_tenant_with_its_own_table_have_access(self):
        for name, settings in (
            ("public", {}),
            ("main", {"PUBLIC_SCHEMA_NAME": "main"}),
            ("south", {"TENANT_APPS": ["django_nobroker"]}),
        ):
            with self.subTest(name), schema(name), override_settings(**settings):
                self.assertEqual(self.client.get(self.url).status_code, 200)
