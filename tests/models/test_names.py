"""Two names for one task or subject find the same jobs."""

import sys
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType
from unittest import mock, skipUnless

from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db.models import Value
from django.test import RequestFactory, TestCase, tag
from django.test.utils import extend_sys_path

from django_nobroker import Batch, Job, Queue, forget
from django_nobroker.admin.subjects import subject_url
from django_nobroker.models import tenants
from django_nobroker.reports.deploy_check import lost_subjects
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import enqueued
from tests.support.rows import insert

if SUPPORTED:
    from tests import task_samples as samples

CALL = '{"args": [1]}'
OLD = "tests.task_samples.old_name"


@tag("exhaustive")
@skipUnless(SUPPORTED, "needs a tasks framework")
class AliasTests(TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(samples, "old_name", samples.add, create=True))
        insert(CALL, task=OLD)
        samples.add.enqueue(1)
        samples.tell.enqueue()

    def test_lookups_match_both_names(self):
        for name in (samples.add, samples.add.using(priority=1), samples.add.module_path, OLD):
            with self.subTest(name):
                self.assertEqual(Job.objects.filter(task=name).count(), 2)
                self.assertEqual(Job.objects.filter(task__in=[name, "other"]).count(), 2)
                self.assertEqual(Job.objects.exclude(task=name).count(), 1)
        self.assertEqual(len(enqueued(samples.add)), 2)

    def test_value_matches_one_name(self):
        self.assertEqual(Job.objects.get(task=Value(OLD)).task, OLD)

    def test_command_cancels_jobs_under_both_names(self):
        path = samples.add.module_path
        call_command("nobroker", "cancel", "--task", path, "--yes", stdout=StringIO(), verbosity=0)
        self.assertEqual(Job.objects.get(state="ready").task, samples.tell.module_path)

    def test_alias_in_another_module_matches(self):
        insert(CALL, task="old_home.add")
        self.assertEqual(Job.objects.filter(task=samples.add).count(), 2)
        with mock.patch.dict(sys.modules, old_home=ModuleType("old_home")):
            sys.modules["old_home"].add = samples.add
            self.assertEqual(Job.objects.filter(task=samples.add).count(), 3)

    def install_app_with_alias(self, name):
        folder = Path(self.enterContext(TemporaryDirectory()), name)
        folder.mkdir()
        (folder / "tasks.py").write_text("from tests.task_samples import add")
        self.enterContext(mock.patch.dict(sys.modules))
        self.enterContext(extend_sys_path(str(folder.parent)))
        self.enterContext(self.modify_settings(INSTALLED_APPS={"append": name}))
        insert(CALL, task=f"{name}.tasks.add")

    def test_alias_in_the_tasks_module_of_an_app_matches_before_its_import(self):
        self.install_app_with_alias("old_app")
        self.assertEqual(Job.objects.filter(task=samples.add).count(), 3)

    def test_path_in_the_tasks_module_of_an_app_matches_before_its_import(self):
        self.install_app_with_alias("other_app")
        self.assertEqual(Job.objects.filter(task="other_app.tasks.add").count(), 3)

    def test_lookup_imports_no_module_that_a_row_names(self):
        insert(CALL, task="tabnanny.check")
        self.assertEqual(Job.objects.filter(task__in=[samples.add, "tabnanny.check"]).count(), 3)
        self.assertNotIn("tabnanny", sys.modules)


class ProxyTests(TestCase):
    def setUp(self):
        self.addCleanup(apps.clear_cache)
        self.enterContext(mock.patch.dict(apps.all_models["auth"]))

        class Team(Group):
            class Meta:
                app_label, proxy = "auth", True

        self.group = Group.objects.create(name="a")
        self.team = Team.objects.get()

    def test_model_and_proxy_find_the_same_jobs_newest_first(self):
        jobs = [Queue().enqueue(1, subject=one) for one in (self.group, self.team, self.group)]
        Queue().enqueue(1, subject=Group.objects.create(name="b"))
        for name in (self.group, self.team, f"auth.team:{self.team.pk}"):
            with self.subTest(name):
                self.assertEqual(list(Job.objects.about(name)), jobs[::-1])
                self.assertCountEqual(Job.objects.filter(subject=name), jobs)
                self.assertCountEqual(Job.objects.filter(subject__in=[name]), jobs)

    def test_batch_is_found_through_a_proxy(self):
        with Batch(subject=self.group) as batch:
            Queue().enqueue(1, batch=batch)
        self.assertEqual([one.id for one in Batch.about(self.team)], [batch.id])


class SwappedModelTests(TestCase):
    """Groups stand in for a custom user model, because they have a table and an admin page."""

    def setUp(self):
        self.enterContext(self.settings(AUTH_USER_MODEL="auth.Group"))
        self.user = Group.objects.create(name="ann")
        self.old_name = f"auth.user:{self.user.pk}"

    def test_both_labels_find_the_same_jobs_newest_first(self):
        jobs = [Queue().enqueue(1, subject=name) for name in (self.old_name, self.user)]
        for name in (self.old_name, self.user):
            with self.subTest(name):
                self.assertEqual(list(Job.objects.about(name)), jobs[::-1])

    def test_forget_deletes_the_jobs_under_both_labels_and_no_others(self):
        others = [f"auth.user:{self.user.pk + 1}", f"auth.permission:{self.user.pk}"]
        for name in (self.user, self.old_name):
            with self.subTest(name):
                for subject in (self.old_name, self.user, *others):
                    Queue().enqueue(1, subject=subject)
                forget(name)
                self.assertEqual(set(Job.objects.values_list("subject", flat=True)), set(others))

    def test_swapped_label_links_to_the_page_of_the_replacement(self):
        request = RequestFactory().get("/")
        request.user = mock.Mock()
        url = subject_url(request, admin.site, self.old_name)
        self.assertEqual(url, f"/admin/auth/group/{self.user.pk}/change/")

    def test_swapped_label_names_a_tenants_row_if_only_the_replacement_is_one(self):
        with (
            self.settings(AUTH_USER_MODEL="sessions.Session"),
            mock.patch.object(tenants, "_tenant_apps", return_value=["django.contrib.sessions"]),
        ):
            self.assertTrue(tenants.names_tenants_row(self.old_name))

    def test_deploy_check_does_not_report_the_swapped_label_as_lost(self):
        Queue().enqueue(1, subject=self.old_name)
        self.assertEqual(list(lost_subjects("default")), [])
