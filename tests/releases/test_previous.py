"""The previous release's project runs on this package, and its package on these tables."""

import pickle
import shutil
import tempfile
from pathlib import Path
from unittest import skipUnless

from django.test import SimpleTestCase, TransactionTestCase, tag

from django_nobroker import BackoffPolicy, Limit, Queue
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.demo import run_demo
from tests.support.processes import alone, environment, finish, spawn

from . import RELEASES, WITH_PICKLES, extract


class PreviousReleaseMixin:
    def previous(self, *paths, release=RELEASES[-1]):
        """Return a temporary directory with these paths of the previous release."""
        directory = Path(tempfile.mkdtemp(prefix="nobroker-previous-"))
        self.addCleanup(shutil.rmtree, directory)
        extract(release, directory, *paths)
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
PICKLING_PROGRAM = """
import pickle

import django

django.setup()
from django_nobroker import BackoffPolicy, Limit, Queue

queue = Queue("cached")
job = queue.enqueue({"order": 7})
with open("objects.pickle", "wb") as file:
    pickle.dump([job, queue.stats(), Limit(2, key="erp"), BackoffPolicy()], file)
"""


@alone
class PreviousPackageTests(PreviousReleaseMixin, TransactionTestCase):
    def run_in_release(self, program, release=RELEASES[-1]):
        """Run a program on a release's package, and return its working directory."""
        directory = self.previous("django_nobroker", release=release)
        (directory / "previous_settings.py").write_text(PREVIOUS_SETTINGS)
        env = environment() | {"DJANGO_SETTINGS_MODULE": "previous_settings"}
        finish(spawn("-c", program, env=env, cwd=directory))
        return directory

    @tag("any-database")
    def test_objects_that_a_release_has_pickled_load(self):
        for release in WITH_PICKLES:
            with self.subTest(release):
                Job.objects.all().delete()
                file = self.run_in_release(PICKLING_PROGRAM, release) / "objects.pickle"
                job, *others = pickle.loads(file.read_bytes())
                self.assertEqual(job.payload, {"order": 7})
                expected = [Queue("cached").stats(), Limit(2, key="erp"), BackoffPolicy()]
                self.assertEqual(others, expected)

    def test_previous_release_enqueues_and_runs_jobs_in_current_tables(self):
        queue = Queue("deploy")
        queue.enqueue("enqueued by this release")
        self.run_in_release(PREVIOUS_PROGRAM)
        self.assertEqual(Job.objects.filter(state="done").count(), 2)
        self.assertEqual(queue.lease_one().payload, "run by this release")
