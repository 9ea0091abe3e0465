"""The hosting guide's recipe for one container, in a new project with SQLite on an empty volume."""

import os
import signal
import socket
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection
from unittest import skipUnless

from django.core.management import call_command
from django.test import tag

from django_nobroker.worker.runtime import system
from tests.docs.pages import page
from tests.support.processes import environment, finish, spawn
from tests.support.work import DEADLINE

from .programs.recipes import container_variables
from .stage import ProcessTestCase

SETTINGS = """
INSTALLED_APPS += ["django_nobroker"]
NOBROKER = {"HANDLER": "mysite.urls.handle", "MAX_ATTEMPTS": 1}
"""
URLS = """
import time
from pathlib import Path

from django.http import HttpResponse
from django.urls import path

from django_nobroker import Queue


def handle(job):
    Path(job.payload).write_text("started")
    while not Path("go").exists():
        try:
            time.sleep(0.02)
        except BaseException:
            if job.payload != "stuck":
                raise


def enqueue(request, name):
    return HttpResponse(Queue().enqueue(name, timeout=5 if name == "stuck" else None).pk)


urlpatterns = [path("<name>", enqueue)]
"""
PRINT_STATES = "from django_nobroker import Queue; print([j.state for j in Queue().list_jobs()])"


@tag("any-database")
@skipUnless(os.path.exists("/proc/self/task"), "finds gunicorn's processes in /proc")
class OneContainerTests(ProcessTestCase):
    def setUp(self):
        super().setUp()
        guide = page("docs/how-to/hosting.md")
        call_command("startproject", "mysite", self.scene)
        with (self.scene / "mysite/settings.py").open("a") as file:
            file.write(page("docs/how-to/sqlite.md").of("python")[0].text + SETTINGS)
        (self.scene / "mysite/urls.py").write_text(URLS)
        script, migrate = (block.text for block in guide.of("bash"))
        script = script.replace("python manage.py", f"{migrate}python manage.py")
        # With a second process, the next job wouldn't need the first to be replaced.
        (self.scene / "start.sh").write_text(script.replace("--processes 2", "--processes 1"))
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.address, fd = listener.getsockname(), listener.fileno()
        env = environment() | container_variables(self.scene, f"fd://{fd}")
        del env["DJANGO_SETTINGS_MODULE"], env["PYTHONWARNINGS"]
        self.options = {"cwd": self.scene, "env": env}
        self.log = self.scene / "container.log"
        with self.log.open("w") as log:
            self.server = subprocess.Popen(
                ["bash", "start.sh"], pass_fds=[fd], stdout=log, stderr=log, **self.options
            )
        self.processes = []
        self.addCleanup(self.kill_all)

    def kill_all(self):
        for pid in {*self.processes, *system.trees([self.server.pid])}:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.server.wait()

    def start_job(self, name):
        with closing(HTTPConnection(*self.address, timeout=DEADLINE)) as client:
            client.request("GET", f"/{name}")
            self.assertTrue(client.getresponse().read().isdigit())
        self.wait_for_mark(name)

    def wait_until_logged(self, text):
        self.wait_for(lambda: text in self.log.read_text(), f"the log has {text!r}")

    def test_worker_returns_after_a_time_limit_and_finishes_its_job_at_a_stop(self):
        self.start_job("stuck")
        self.start_job("next")
        self.wait_until_logged("did not stop")
        self.processes = system.trees([self.server.pid])
        self.server.terminate()
        self.wait_until_logged("Waiting for 1 running job")
        self.assertIsNone(self.server.poll())
        self.mark("go")
        self.assertEqual(self.server.wait(DEADLINE), 0)
        self.assertEqual([pid for pid in self.processes if os.path.exists(f"/proc/{pid}")], [])
        states = finish(spawn("manage.py", "shell", "-c", PRINT_STATES, **self.options))
        self.assertIn("['dead', 'done']", states)
