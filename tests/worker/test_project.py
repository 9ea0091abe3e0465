"""Under every kind of worker, a job sees the project that a management command sees."""

import json
import os
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from unittest import mock, skipUnless

from django.test import TransactionTestCase, tag

from django_nobroker import Job, Queue
from django_nobroker.testing import run_due
from tests.ordinary.matrix import KINDS, PLAIN, PRELOAD, PROCESSES, SLOTS
from tests.support.processes import alone, environment, finish, spawn
from tests.support.work import eventually, states, work

FILES = {
    "settings": """
from tests.concurrency.programs.settings import *

INSTALLED_APPS += ["site_app"]
ROOT_URLCONF = "site_app.urls"
FORCE_SCRIPT_NAME = "/shop"
""",
    "urls": """
from .tasks import asked

asked.connect(lambda **kwargs: None, weak=False)
urlpatterns = []
""",
    "tasks": """
from django.dispatch import Signal
from django.urls import get_script_prefix
from django_nobroker import task

asked = Signal()

@task
def look():
    return [len(asked.send(None)), get_script_prefix()]

@task
async def alook():
    return look.func()
""",
}
NEEDS_MAIN_THREAD = "import signal\nsignal.signal(signal.SIGABRT, signal.SIG_DFL)\n"
# A thread that Python doesn't know of, like those of PyTorch.
NATIVE_THREAD = """
import ctypes, os
libc, thread = ctypes.CDLL(None), ctypes.c_ulong()
libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
libc.pthread_setname_np(thread, b"{name}")
"""
END_AT_FORK = """
def end():
    if thread and libc.pthread_cancel(thread) == 0:
        libc.pthread_join(thread, None)
        thread.value = 0

os.register_at_fork(before=end)
"""
ANNOUNCES_START = """
from django_nobroker.signals import worker_started

worker_started.connect(lambda **kwargs: print("receiver ran"), weak=False)
urlpatterns = []
"""
CAN_FORK = hasattr(os, "fork")


@alone
@tag("any-database")
class ProjectTests(TransactionTestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.app = Path(folder, "site_app")
        self.app.mkdir()
        for name, text in FILES.items():
            self.append(name, text)
        self.env = environment() | {"DJANGO_SETTINGS_MODULE": "site_app.settings"}
        self.env["PYTHONPATH"] += os.pathsep + folder

    def append(self, name, text):
        with (self.app / f"{name}.py").open("a") as file:
            file.write(text)

    def start(self, *options):
        return spawn("-m", "django", "nobroker_work", *options, env=self.env)

    def enqueue(self):
        jobs = Queue().enqueue_many([{}, {}])
        for job, name in zip(jobs, ("look", "alook"), strict=True):
            Job.objects.filter(pk=job.pk).update(task=f"site_app.tasks.{name}", backend="default")
        return jobs

    def assert_project_is_seen(self, kind):
        jobs = self.enqueue()
        self.assertNotIn("WARNING", finish(self.start("--burst", *kind.options)))
        for job in jobs:
            self.assertEqual(json.loads(Job.objects.get(pk=job.pk).result), [1, "/shop/"])

    @tag("smoke")
    def test_threads_have_the_receivers_and_the_script_prefix(self):
        self.assert_project_is_seen(SLOTS)

    def test_every_kind_has_the_receivers_and_the_script_prefix(self):
        for kind in KINDS if CAN_FORK else [PLAIN]:
            with self.subTest(options=kind.options):
                self.assert_project_is_seen(kind)

    def test_threads_run_tasks_whose_module_needs_the_main_thread(self):
        self.append("settings", "del ROOT_URLCONF\n")
        self.append("tasks", NEEDS_MAIN_THREAD + "import asyncio\nasyncio.get_event_loop()\n")
        jobs = self.enqueue()
        finish(self.start("--burst", *SLOTS.options))
        self.assertEqual(states(*jobs), ["done", "done"])

    def test_threads_import_a_tasks_module_only_for_a_job_and_after_worker_started(self):
        self.append("tasks", "print('loading a model')\n")
        (self.app / "urls.py").write_text(ANNOUNCES_START)
        self.enqueue()
        other_queue = finish(self.start("--burst", "-q", "emails", *SLOTS.options))
        self.assertNotIn("loading a model", other_queue)
        output = finish(self.start("--burst", *SLOTS.options))
        self.assertLess(output.index("receiver ran"), output.index("loading a model"))

    def test_worker_in_a_test_does_not_leave_a_mock_in_the_views(self):
        self.append("mocked_urls", "from textwrap import shorten\n")
        self.enterContext(mock.patch("sys.path", [*sys.path, str(self.app)]))
        self.addCleanup(sys.modules.pop, "mocked_urls", None)
        with self.settings(ROOT_URLCONF="mocked_urls"), mock.patch("textwrap.shorten") as fake:
            run_due()
            work(print)
        self.assertIsNot(import_module("mocked_urls").shorten, fake)

    def test_broken_urlconf_warns_once_and_jobs_run(self):
        for source, reason, kind in [
            ("raise OSError('no redis://u:hunter2hunter2@host')", "OSError: no redis", PLAIN),
            ("raise SystemExit('no key')", "SystemExit: no key", PRELOAD if CAN_FORK else SLOTS),
            (None, "ModuleNotFoundError", PLAIN),
        ]:
            with self.subTest(reason=reason):
                (self.app / "urls.py").unlink()
                if source:
                    self.append("urls", source)
                jobs = self.enqueue()
                output = finish(self.start("--burst", *kind.options))
                self.assertEqual(output.count(f"site_app.urls cannot be imported: {reason}"), 1)
                self.assertNotIn("hunter2", output)
                self.assertEqual(states(*jobs), ["done", "done"])

    def test_commands_find_a_task_whose_import_cycle_works_only_from_the_urlconf(self):
        self.append("services", "from .cyclic import mail\n")
        self.append("cyclic", "from django_nobroker import task\nfrom . import services\n")
        self.append("cyclic", "@task\ndef mail(): ...\n")
        self.append("urls", "from . import services\n")
        for command in (["nobroker", "enqueue", "--task=site_app.cyclic.mail"], ["nobroker_check"]):
            finish(spawn("-m", "django", *command, env=self.env))
        self.assertEqual(Job.objects.get().task, "site_app.cyclic.mail")

    def test_commands_find_a_task_whose_library_is_in_a_folder_that_the_urlconf_adds(self):
        (self.app / "vendor").mkdir()
        self.append("vendor/bank", "")
        self.append("billing", "import bank\nfrom .tasks import task\n@task\ndef bill(): ...\n")
        self.append("urls", f"import sys\nsys.path.append({str(self.app / 'vendor')!r})\n")
        command = ("-m", "django", "nobroker", "enqueue", "--task=site_app.billing.bill")
        finish(spawn(*command, env=self.env))
        self.assertEqual(Job.objects.get().task, "site_app.billing.bill")

    def test_command_does_not_import_the_urlconf_for_a_task_that_it_finds(self):
        self.append("urls", "print('URLconf imported')\n")
        command = ("-m", "django", "nobroker", "enqueue", "--task=site_app.tasks.look")
        self.assertNotIn("URLconf imported", finish(spawn(*command, env=self.env)))

    def test_command_does_not_import_the_urlconf_for_a_task_that_was_removed(self):
        self.append("urls", "print('URLconf imported')\n")
        self.append("broken", "print('Loading')\nraise ValueError\n")
        Queue().enqueue_many([{}, {}])
        Job.objects.update(task="site_app.tasks.removed", backend="default")
        Job.objects.filter(pk=Job.objects.first().pk).update(task="site_app.removed.look")
        command = ("-m", "django", "nobroker", "list", "--json")
        self.assertEqual(len(json.loads(finish(spawn(*command, env=self.env)))), 2)

        # A module that fails does load the project. What they print is no part of the JSON.
        Job.objects.update(task="site_app.broken.look")
        ran = subprocess.run(
            [sys.executable, *command], env=self.env, capture_output=True, text=True, check=True
        )
        self.assertEqual(len(json.loads(ran.stdout)), 2)
        self.assertIn("URLconf imported", ran.stderr)

    def add_template_library(self, source):
        (self.app / "templatetags").mkdir()
        self.append("templatetags/__init__", "")
        self.append("templatetags/feeds", source)
        backend = "django.template.backends.django.DjangoTemplates"
        self.append("settings", f"TEMPLATES = [{{'BACKEND': {backend!r}}}]\ndel ROOT_URLCONF\n")

    def test_jobs_have_the_receivers_that_only_a_template_library_connects(self):
        self.add_template_library("import site_app.urls\n")
        self.assert_project_is_seen(PLAIN)

    def test_broken_template_library_warns_and_jobs_run(self):
        self.add_template_library("import missing_library\n")
        jobs = self.enqueue()
        self.assertRegex(finish(self.start("--burst")), "template tag library.*missing_library")
        self.assertEqual(states(*jobs), ["done", "done"])

    def test_missing_tasks_setting_warns_only_in_a_project_with_tasks(self):
        self.append("settings", "del TASKS, ROOT_URLCONF\nINSTALLED_APPS = ['django_nobroker']\n")
        self.assertNotIn("WARNING", finish(self.start("--burst")))
        self.append("settings", "ROOT_URLCONF = 'site_app.urls'\n")
        self.assertRegex(finish(self.start("--burst")), "no TASKS setting.*site_app.tasks")

    def test_only_a_queue_that_nothing_names_is_suspected_of_a_typo(self):
        self.append("tasks", "@task(queue_name='reports')\ndef report(): pass\n")
        output = finish(self.start("--burst", "-q", "default,reports,reprots"))
        [warning] = [line for line in output.splitlines() if "WARNING" in line]
        self.assertIn("Queue reprots", warning)

    def test_no_module_is_imported_for_a_warning(self):
        self.append("settings", "del TASKS, ROOT_URLCONF\n")
        self.append("tasks", "print('loading a model')\n")
        self.assertNotIn("loading a model", finish(self.start("--burst", "-q", "emails")))

    @skipUnless(CAN_FORK, "needs fork()")
    def test_jobs_run_although_their_module_is_over_max_memory(self):
        self.append("settings", "del ROOT_URLCONF\n")
        self.append("tasks", "import time\nMODEL = b'x' * 200 * 2**20\ntime.sleep(1.1)\n")
        for kind in (PLAIN, SLOTS, PROCESSES):
            with self.subTest(options=kind.options):
                Job.objects.all().delete()
                jobs = self.enqueue()
                finish(self.start("--burst", "--max-memory", 200, *kind.options))
                self.assertIn("done", states(*jobs))

    @skipUnless(sys.platform == "linux", "finds threads in /proc")
    def test_preload_warns_once_of_native_threads_that_jobs_may_need(self):
        for name in ("compute", "jemalloc_bg_thd"):
            self.append("tasks", NATIVE_THREAD.format(name=name))
        self.append("tasks", "import threading\n")
        self.append("tasks", "threading.Thread(target=libc.pause, daemon=True).start()\n")
        output = finish(self.start("--burst", *PRELOAD.options))
        self.assertEqual(output.count("1 thread(s) in native code (compute)"), 1, output)

    @skipUnless(sys.platform == "linux", "finds threads in /proc")
    def test_preload_is_quiet_about_native_threads_that_end_at_a_fork(self):
        self.append("tasks", NATIVE_THREAD.format(name="compute"))
        self.append("tasks", END_AT_FORK)
        self.assertNotIn("WARNING", finish(self.start("--burst", *PRELOAD.options)))

    @skipUnless(CAN_FORK, "needs fork()")
    def test_urlconf_over_max_memory_is_refused(self):
        self.append("urls", "MODEL = b'x' * 200 * 2**20\n")
        output = finish(self.start("--burst", "--max-memory", 200, *PROCESSES.options), code=2)
        self.assertEqual(output.count("Raise the limit"), 1)

    @skipUnless(CAN_FORK, "needs fork()")
    def test_workers_are_replaced_when_nobody_reads_their_output(self):
        del self.env["PYTHONUNBUFFERED"]
        for kind in (PROCESSES, PRELOAD):
            jobs = self.enqueue() + self.enqueue()
            with self.start("--max-jobs", 1, *kind.options) as parent:
                try:
                    parent.stdout.close()
                    eventually(lambda jobs=jobs: set(states(*jobs)) == {"done"})
                finally:
                    parent.terminate()
