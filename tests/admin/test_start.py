"""A process registers the ModelAdmin classes at its start, but imports a page only to show it."""

from django.test import SimpleTestCase, tag
from django.urls import NoReverseMatch, reverse

from tests.support.processes import environment, finish, spawn

PROGRAM = """
import sys, django
from django.conf import settings

settings.INSTALLED_APPS = [app for app in settings.INSTALLED_APPS if app.startswith("django")]
django.setup()
from django.urls import reverse

reverse("admin:index")
PACKAGES = ("django_nobroker", "django_multitenant", "django_tenants")
print(*(name for name in sys.modules if name.partition(".")[0] in PACKAGES))
"""
MOST_MODULES = 240
LATE = (
    "admin.batch_pages",
    "admin.changelist.bulk",
    "admin.changelist.job_list",
    "admin.detail.job_context",
    "admin.display.charts",
    "api",
    "celery",
    "management",
    "reports.health",
    "reports.statistics",
    "worker",
)
# Threads can't safely import these for the first time at once.
EARLY = ("sql", "transitions")


class StartTests(SimpleTestCase):
    @tag("lengthy")
    def test_start_imports_no_page(self):
        loaded = finish(spawn("-c", PROGRAM, env=environment())).split()
        found = [name for name in (*EARLY, *LATE) if f"django_nobroker.{name}" in loaded]
        self.assertEqual(found, list(EARLY))
        self.assertEqual([name for name in loaded if not name.startswith("django_nobroker")], [])
        self.assertLessEqual(len(loaded), MOST_MODULES)

    def test_project_with_one_database_has_no_urls_for_others(self):
        with self.assertRaises(NoReverseMatch):
            reverse("admin:nobroker_job_changelist", args=["ledger"])
