"""A worker with threads imports modules that expect the main thread."""

import asyncio
import sys
import tempfile
import threading
from importlib import invalidate_caches
from pathlib import Path
from types import ModuleType
from unittest import mock, skipUnless

from django.test import TransactionTestCase, override_settings

from django_nobroker import Job, Queue
from django_nobroker.tasks import SUPPORTED
from tests.support.work import Quiet, eventually, fresh, run, work, worker

TAGS = ["runtime"]

MODULE = """
import import_hook
from django_nobroker import task

import_hook.call()

def handle(job): ...

@task
def announce(): ...
"""


def is_main_thread():
    return threading.current_thread() is threading.main_thread()


@skipUnless(SUPPORTED, "needs a tasks framework")
class ImportTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "chat.py").write_text(MODULE)
        invalidate_caches()
        self.enterContext(mock.patch("sys.path", [*sys.path, folder]))
        sys.modules["import_hook"] = self.hook = ModuleType("import_hook")
        self.addCleanup(sys.modules.pop, "import_hook")
        self.addCleanup(sys.modules.pop, "chat", None)
        # For each import, whether it was on the main thread.
        self.imports = []

    def on_import(self, function):
        def call():
            self.imports.append(is_main_thread())
            function()

        self.hook.call = call

    def enqueue(self):
        job = Queue().enqueue({})
        Job.objects.filter(pk=job.pk).update(task="chat.announce", backend="default")
        return job

    def assert_job_runs(self, job, *, imports, **options):
        work(concurrency=2, **options)
        self.assertEqual(fresh(job).state, "done")
        self.assertEqual(self.imports, imports)

    def need_main_thread(self):
        self.assertTrue(is_main_thread())

    def test_module_that_asks_for_an_event_loop_is_imported_once(self):
        self.on_import(asyncio.get_event_loop)
        self.assert_job_runs(self.enqueue(), imports=[False])

    def test_module_that_fails_is_imported_again_on_the_main_thread(self):
        self.on_import(self.need_main_thread)
        self.assert_job_runs(self.enqueue(), imports=[False, True])

    @override_settings(NOBROKER={"HANDLER": "chat.handle"})
    def test_module_of_a_handler_is_too(self):
        self.on_import(self.need_main_thread)
        self.assert_job_runs(Queue().enqueue({}), imports=[False, True])

    def test_worker_is_watched_during_the_import(self):
        def load_model():
            self.need_main_thread()
            beats.clear()
            eventually(lambda: beats)

        beats = []
        self.on_import(load_model)
        job = self.enqueue()
        watched = worker(concurrency=2)
        watched.on_progress = lambda: beats.append(None)
        run(watched)
        self.assertEqual(fresh(job).state, "done")
