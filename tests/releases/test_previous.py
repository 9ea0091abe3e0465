"""The previous release's project runs on this package, and its package on these tables."""

import shutil
import tempfile
from pathlib import Path
from unittest import skipUnless

from django.test import SimpleTestCase, TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.demo import run_demo
from tests.support.processes import alone, environment, finish, spawn

from . import RELEASES, extract


class PreviousReleaseMixin:
    def previous(self, *paths):
        """Return a temporary directory with these paths of the previous release."""
        directory = Path(tempfile.mkdtemp(prefix="nobroker-previous-"))
        self.addCleanup(shutil.rmtree, directory)
        extract(RELEASES[-1], directory, *paths)
        return directory


@alone
@tag("any-database")
@skipUnless(SUPPORTED, "needs a tasks framework")
class PreviousProjectTests(PreviousReleaseMixin, SimpleTestCase):
    def test_demo_of_previous_release_keeps_its_promises(self):
        directory = self.previous("testproject")
        said = run_demo(directory, directory, timeout=180)
        self.assertIn("All as promised", said)
        self.assertNotIn("Traceback", said)


PREVIOUS_SETTINGS = """
from tests.settings import DATABASES, SECRET_KEY

INSTALLED_APPS = ["django_nobroker"]
"""
PREVIOUS_PROGRAM = """
import django

django.setup()
import django_nobroker
from django_nobroker import Queue, Worker

assert "nobroker-previous-" in django_nobroker.__file__
queue = Queue("deploy")
queue.enqueue("run by the previous release")
Worker(queue, lambda job: None, max_jobs=2).run()
queue.enqueue("run by this release")
"""


@alone
class PreviousPackageTests(PreviousReleaseMixin, TransactionTestCase):
    @tag("smoke")
    def test_previous_release_enqueues_and_runs_jobs_in_current_tables(self):
        directory = self.previous("django_nobroker")
        (directory / "previous_settings.py").write_text(PREVIOUS_SETTINGS)
        queue = Queue("deploy")
        queue.enqueue("enqueued by this release")
        env = environment() | {"DJANGO_SETTINGS_MODULE": "previous_settings"}
        finish(spawn("-c", PREVIOUS_PROGRAM, env=env, cwd=directory))
        self.assertEqual(Job.objects.filter(state="done").count(), 2)
        self.assertEqual(queue.lease_one().payload, "run by this release")
