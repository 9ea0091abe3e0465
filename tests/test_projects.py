"""ORM caches, and tasks in a second database."""

import tempfile
from importlib.util import find_spec
from unittest import skipIf, skipUnless

import django
from django.test import SimpleTestCase, tag

from django_nobroker.tasks import SUPPORTED
from tests.support.processes import ROOT, alone, finish, spawn


@alone
@tag("any-database")
class ProjectTests(SimpleTestCase):
    def run_project(self, name):
        with tempfile.TemporaryDirectory() as folder:
            finish(spawn("-m", "tests.support.projects", name, folder, cwd=ROOT, env=None))

    @skipUnless(find_spec("cachalot"), "needs django-cachalot")
    def test_cachalot_caches_none_of_our_tables(self):
        self.run_project("cachalot")

    @skipUnless(find_spec("cacheops"), "needs django-cacheops")
    @skipIf(django.VERSION >= (6, 2), "django-cacheops 7.2 can't be imported")
    @tag("smoke")
    def test_cacheops_caches_none_of_our_tables(self):
        self.run_project("cacheops")

    @skipUnless(SUPPORTED, "needs the tasks framework")
    def test_periodic_task_runs_in_the_database_of_its_backend(self):
        self.run_project("second_database")
