"""A worker with threads imports modules that expect the main thread, and commands the project."""

import asyncio
import signal
import sys
import tempfile
import threading
from importlib import import_module, invalidate_caches
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from unittest import mock, skipUnless

from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue
from django_nobroker.signals import job_done
from django_nobroker.tasks import SUPPORTED, find_or_none, loading_if_unknown
from django_nobroker.worker.jobs import handlers
from django_nobroker.worker.settling import retries
from tests.support.greenlets import SuspendedLoop
from tests.support.rows import HOUR
from tests.support.work import (
    DEADLINE,
    Background,
    Quiet,
    eventually,
    fresh,
    host,
    run,
    work,
    worker,
)

TAGS = ["runtime"]

MODULE = """
import import_hook
from django_nobroker import Job, task

import_hook.call()

def handle(job): ...

@task
def announce():
    Job.objects.count()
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

    def test_module_is_imported_once_on_the_main_thread_with_an_event_loop(self):
        self.on_import(asyncio.get_event_loop)
        self.assert_job_runs(self.enqueue(), imports=[True])

    @override_settings(NOBROKER={"HANDLER": "chat.handle"})
    def test_module_of_a_handler_is_too(self):
        self.on_import(self.need_main_thread)
        self.assert_job_runs(Queue().enqueue({}), imports=[True])

    @override_settings(
        NOBROKER={"HANDLER": "builtins.id", "QUEUES": {"raw": {"HANDLER": "chat.handle"}}}
    )
    def test_module_that_exits_holds_up_only_its_own_jobs(self):
        self.on_import(lambda: sys.exit("no key"))
        raw, task = Queue("raw").enqueue({}), self.enqueue()
        for concurrency in (1, 2):
            with self.subTest(concurrency):
                other = Queue("other").enqueue({})
                work(queues=None, concurrency=concurrency)
                found = [(job.state, job.attempts) for job in (fresh(raw), fresh(task))]
                self.assertEqual(found, [("ready", 0)] * 2)
                self.assertEqual(fresh(other).state, "done")

    @skipUnless(find_spec("greenlet"), "needs greenlet")
    def test_module_may_start_a_browser(self):
        self.on_import(lambda: self.addCleanup(SuspendedLoop().close))
        job = self.enqueue()
        work()
        self.assertEqual(fresh(job).state, "done")

    def test_worker_is_watched_during_the_import(self):
        def load_model():
            self.need_main_thread()
            beats.clear()
            eventually(lambda: beats)

        beats = []
        self.on_import(load_model)
        job = self.enqueue()
        watched = worker(concurrency=2)
        host(watched, on_progress=lambda: beats.append(None))
        run(watched)
        self.assertEqual(fresh(job).state, "done")

    def test_module_does_not_replace_the_workers_stop_handler(self):
        def note_handler(**kwargs):
            found.append(signal.getsignal(signal.SIGTERM))

        found = []
        job_done.connect(note_handler)
        self.addCleanup(job_done.disconnect, note_handler)
        self.on_import(lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN))
        self.assert_job_runs(self.enqueue(), imports=[True], handle_signals=True)
        [handler] = found
        self.assertIsNot(handler, signal.SIG_IGN)

    @mock.patch.object(handlers, "TRY_TASK_AGAIN", 0)
    @mock.patch.object(retries, "UNKNOWN_PAUSE", (HOUR, HOUR))
    def test_module_that_fails_is_tried_again_for_the_next_job(self):
        self.on_import(mock.Mock(side_effect=[OSError("no key"), None]))
        for _ in range(2):
            self.enqueue()
        self.assertEqual(work(concurrency=2).succeeded, 1)
        self.assertEqual(self.imports, [True, True])

    def test_worker_off_the_main_thread_gives_a_module_an_event_loop(self):
        self.on_import(asyncio.get_event_loop)
        job = self.enqueue()
        with Background(worker(concurrency=2)) as up:
            up.wait()
        self.assertEqual((fresh(job).state, self.imports), ("done", [False]))

    @override_settings(NOBROKER={"QUEUES": {"raw": {"HANDLER": "chat.handle"}}})
    def test_worker_off_the_main_thread_logs_that_a_module_needs_it(self):
        self.on_import(lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
        self.enqueue()
        Queue("raw").enqueue({})
        with (
            self.assertLogs("django_nobroker", "WARNING") as logs,
            Background(worker(queues=None, concurrency=2)) as up,
        ):
            up.wait()
        output = "\n".join(logs.output)
        self.assertRegex(output, "The task chat.announce .* needs the main thread")
        self.assertRegex(output, "The handler chat.handle .* needs the main thread")

    @tag("lengthy")
    def test_forced_stop_does_not_wait_for_the_import(self):
        def hang():
            stopping.stop(at_once=True)
            found.append(gave_up.wait(DEADLINE))

        found = []
        gave_up = threading.Event()
        self.on_import(hang)
        job = self.enqueue()
        stopping = worker(concurrency=2)
        host(stopping, on_stuck=lambda *end: gave_up.set())
        run(stopping)
        self.assertEqual((found, fresh(job).state, fresh(job).attempts), ([True], "ready", 0))

    def test_stop_during_a_failed_import_ends_the_worker_and_costs_no_attempt(self):
        def stop():
            stopping.stop()
            raise OSError("no key")

        self.on_import(stop)
        job = self.enqueue()
        stopping = worker(concurrency=2)
        run(stopping)
        job = fresh(job)
        self.assertEqual((job.state, job.attempts), ("ready", 0))

    def test_command_loads_the_project_for_a_missing_library_but_not_a_removed_module(self):
        self.on_import(lambda: import_module("missing_library"))
        load = mock.Mock()
        with loading_if_unknown(load):
            find_or_none("removed_app.tasks.announce")
            load.assert_not_called()
            find_or_none("chat.announce")
            load.assert_called_once_with()
