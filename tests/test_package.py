"""The package as a project meets it: its names, its app, and its migrations."""

import subprocess
import sys
from io import StringIO
from unittest import skipUnless

from django.apps import apps
from django.core.management import call_command
from django.db import connection
from django.test import SimpleTestCase, TransactionTestCase, tag

import django_nobroker
from django_nobroker import Queue
from django_nobroker.models import Format
from django_nobroker.tasks import SUPPORTED

from .support.processes import ROOT, finish, spawn

TAGS = ["runtime"]

EARLY_TASK = """
import django
from django.apps import apps

from django_nobroker import Limit, policy
from django_nobroker.backend import NobrokerBackend
from django_nobroker.tasks.framework import task


@task(queue_name="search")
@policy(max_attempts=3, limit=Limit(1))
def reindex(pk: int): ...


assert isinstance(reindex.using(priority=5).get_backend(), NobrokerBackend)
assert not apps.apps_ready
django.setup()
"""


class NamesTests(SimpleTestCase):
    def test_every_exported_name_can_be_imported(self):
        for name in django_nobroker.__all__:
            with self.subTest(name=name):
                # In particular no module of the same name.
                self.assertTrue(callable(getattr(django_nobroker, name)))

    def test_unknown_name_raises_attribute_error(self):
        with self.assertRaisesMessage(AttributeError, "'Quue'"):
            django_nobroker.Quue  # noqa: B018

    @tag("lengthy")
    def test_package_can_be_imported_from_settings(self):
        code = (
            "import sys; from django_nobroker import BackoffPolicy, Snooze, policy;"
            "assert not [m for m in sys.modules if m.endswith(('.models', '.worker', '.queue'))]"
        )
        subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)

    def test_middleware_can_be_imported_before_django_is_set_up(self):
        finish(spawn("-c", "from django_nobroker.middleware import LocaleMiddleware"))

    @skipUnless(SUPPORTED, "needs a tasks framework")
    @tag("exhaustive")
    def test_task_can_be_defined_before_django_is_set_up(self):
        finish(spawn("-c", EARLY_TASK))

    @skipUnless(SUPPORTED, "needs a tasks framework")
    @tag("exhaustive")
    def test_task_can_be_defined_early_with_the_immediate_backend(self):
        backend = {"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend", "QUEUES": []}}
        change = f"from tests import settings; settings.TASKS = {backend}"
        finish(spawn("-c", change + EARLY_TASK))

    def test_app_config_has_its_label_and_name(self):
        config = apps.get_app_config("nobroker")
        self.assertEqual(config.name, "django_nobroker")
        self.assertEqual(str(config.verbose_name), "Background jobs")


class MigrationTests(TransactionTestCase):
    @tag("exhaustive")
    def test_migrations_can_be_reversed_and_reapplied(self):
        Queue().enqueue({})
        self.addCleanup(call_command, "migrate", "nobroker", verbosity=0)
        call_command("migrate", "nobroker", "zero", verbosity=0)
        tables = connection.introspection.table_names()
        self.assertEqual([name for name in tables if name.startswith("nobroker")], [])
        call_command("migrate", "nobroker", verbosity=0)
        self.assertEqual(Format.objects.count(), 1)
        job = Queue().enqueue({"a": 1}, job_id="key")
        self.assertEqual(Queue().lease_one(), job)

    def test_sqlmigrate_works_in_both_directions(self):
        for backwards in (False, True):
            out = StringIO()
            call_command("sqlmigrate", "nobroker", "0001", backwards=backwards, stdout=out)
            self.assertIn("nobroker_job", out.getvalue())
