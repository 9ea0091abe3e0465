"""`nobroker_work --reload` with DEBUG and without a terminal, while its code changes."""

import os
import sys
import tempfile
from pathlib import Path
from unittest import skipIf

from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Job
from tests.support.processes import alone, environment, spawn
from tests.support.work import eventually, states

SETTINGS = "from tests.concurrency.programs.settings import *\n"
WORKS = """
import time

def handle(job):
    print("runs", job.payload)
    time.sleep(600 if job.payload == "long" else 0)
"""


@alone
@tag("any-database")
@skipIf(sys.platform == "win32", "needs signals")
class ReloadTests(TransactionTestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory(prefix="nobroker-reload-")
        self.addCleanup(directory.cleanup)
        self.log = Path(directory.name, "log")
        self.code = Path(directory.name, "code_that_changes.py")
        self.mtime = 1_700_000_000
        env = environment() | {"PYTHONDONTWRITEBYTECODE": "1", "PYTHONWARNINGS": "ignore"}
        env["PYTHONPATH"] += os.pathsep + directory.name
        self.change(WORKS)
        self.code.with_name("own_settings.py").write_text(SETTINGS)
        env["DJANGO_SETTINGS_MODULE"] = "own_settings"
        env["NOBROKER_TEST_CHANGES"] = '{"DEBUG": true}'
        command = ("-m", "django", "nobroker_work", "code_that_changes:handle", "--reload")
        with self.log.open("w") as stdout:
            self.process = spawn(*command, cwd=directory.name, env=env, stdout=stdout)
        self.addCleanup(self.process.wait)
        self.addCleanup(self.process.terminate)

    def change(self, text):
        # Replaced in one step, so that a starting worker never reads an empty file.
        (draft := self.code.with_suffix(".new")).write_text(text)
        draft.replace(self.code)
        self.mtime += 10
        os.utime(self.code, (self.mtime, self.mtime))

    def change_until(self, text, condition):
        """Change the code, again if the reloader had not yet seen it as it was before."""

        def is_so():
            self.change(text)
            return condition()

        eventually(is_so)

    def starts(self):
        return self.log.read_text().count("Ctrl-C stops it")

    def test_worker_restarts_after_a_job_ignores_its_time_limit(self):
        long = Queue(max_attempts=1).enqueue("long", timeout=1)
        short = Queue().enqueue("short")
        eventually(lambda: states(long, short) == ["dead", "done"])

    def test_worker_outlives_a_typo_in_a_new_module_that_django_loads(self):
        eventually(lambda: self.starts() == 1)
        app = self.code.with_name("new_app")
        app.mkdir()
        (app / "__init__.py").touch()
        (app / "models.py").write_text("def broken(:")
        self.code = self.code.with_name("own_settings.py")
        settings = f"{SETTINGS}INSTALLED_APPS += ['new_app']"
        self.change_until(settings, lambda: "will restart" in self.log.read_text())
        self.assertIn("SyntaxError", self.log.read_text())
        (app / "models.py").write_text("")
        job = Queue().enqueue("short")
        eventually(lambda: states(job) == ["done"])

    @tag("smoke")
    def test_worker_restarts_after_every_code_change(self):
        eventually(lambda: self.starts() == 1)
        long = Queue().enqueue("long")
        eventually(lambda: "runs long" in self.log.read_text())
        self.change_until("import nosuch", lambda: states(long) == ["ready"])
        self.assertEqual(Job.objects.get().attempts, 0)
        Job.objects.all().delete()
        self.change_until(WORKS, lambda: self.starts() > 1)
        Queue().enqueue("short")
        eventually(lambda: "runs short" in self.log.read_text())
