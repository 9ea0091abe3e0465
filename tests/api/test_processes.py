"""The API on a real server: the workers in the guide, disconnects and kills.

API_JOBS=5000 runs the test with kills at full size.
"""

import http.client
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from itertools import pairwise
from unittest import skipUnless

from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.models import WorkerProcess
from tests.concurrency.stage import QUICK, ProcessTestCase
from tests.docs.pages import DOCS, page

from .base import CLIENTS

JOBS = int(os.environ.get("API_JOBS", 120))


class ServerTestCase(ProcessTestCase):
    nobroker = {**QUICK, "API_CLIENTS": CLIENTS}

    def setUp(self):
        super().setUp()
        self.queue = Queue("images")
        reserved = self.enterContext(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.bind(("127.0.0.1", 0))
        self.port = reserved.getsockname()[1]

    def serve(self):
        server = self.start("server", "-m", "tests.api.programs", "serve", self.port)
        self.wait_until_said(server, str(self.port))
        return server


@tag("any-database")
class GuideTests(ServerTestCase):
    def run_worker(self, *command):
        (self.scene / "cat.jpg").write_text("meow")
        self.queue.enqueue_many([{"path": "missing.jpg"}, {"path": "cat.jpg"}], max_attempts=1)
        self.serve()
        env = os.environ | {"JOBS_URL": f"http://127.0.0.1:{self.port}/jobs", "JOBS_TOKEN": "all"}
        env["no_proxy"] = "127.0.0.1"
        options = {"cwd": self.scene, "env": env, "start_new_session": True}
        with subprocess.Popen(command, **options) as worker:
            try:
                self.wait_for_states(done=1, dead=1)
            finally:
                os.killpg(worker.pid, signal.SIGKILL)
        self.assertEqual((self.scene / "cat.jpg.bak").read_text(), "meow")
        self.assertIn("missing.jpg", self.queue.dlq()[0].last_error)

    @skipUnless(shutil.which("curl") and shutil.which("jq"), "Requires curl and jq.")
    def test_shell_worker_from_the_guide_runs_jobs(self):
        self.run_worker("sh", DOCS / "how-to/workers/worker.sh")

    @tag("smoke")
    def test_python_worker_from_the_guide_runs_jobs(self):
        blocks = page("docs/how-to/other-programs.md").blocks
        [program] = [block.text for block in blocks if block.file == "worker"]
        self.run_worker(sys.executable, "-c", program)

    @skipUnless(shutil.which("node"), "Requires Node.js.")
    def test_node_worker_from_the_guide_runs_jobs(self):
        self.run_worker("node", DOCS / "how-to/workers/worker.mjs")


class FaultTests(ServerTestCase):
    def test_disconnect_during_a_long_poll_releases_the_job(self):
        self.serve()
        client = http.client.HTTPConnection("127.0.0.1", self.port)
        body = '{"queue": "images", "wait": 30}'
        client.request("POST", "/jobs/v1/claim", body, {"Authorization": "Bearer all"})
        self.wait_for(WorkerProcess.objects.exists, "the claim")
        client.close()
        self.queue.enqueue({}, max_attempts=1)
        self.wait_for(Job.objects.filter(state="ready", attempts=0, fence=2).exists, "the release")

    def http_worker(self):
        return self.start("client", "-m", "tests.api.programs", "work", self.port)

    def django_worker(self):
        return self.worker(None, "tests.api.programs:handle", "-q", "images", "--concurrency", 1)

    def test_killed_programs_never_lease_a_job_twice(self):
        starters = [self.serve, self.django_worker, *[self.http_worker] * 3]
        programs = [start() for start in starters]
        self.wait_for(lambda: WorkerProcess.objects.count() == 2, "both kinds of worker")
        jobs = self.queue.enqueue_many(range(JOBS))
        victims = list(range(len(programs))) * (1 + JOBS // 500)
        random.Random(1).shuffle(victims)
        for number, victim in enumerate(victims, 1):
            self.wait_for_mark("leases", JOBS * number // (len(victims) + 1))
            programs[victim].kill()
            programs[victim] = starters[victim]()
        self.wait_for_states(done=JOBS)

        marks = [line.split() for line in self.marks("leases")]
        self.assertEqual({kind for *_, kind in marks}, {"http", "django"})
        leases = sorted((int(pk), float(start), float(end)) for pk, start, end, _ in marks)
        self.assertEqual({pk for pk, _, _ in leases}, {job.id for job in jobs})
        for (pk, _, end), (next_pk, next_start, _) in pairwise(leases):
            if pk == next_pk:
                self.assertLessEqual(end, next_start, f"Job {pk} was leased twice at once.")
        self.assertLessEqual(set(self.marks("statuses")), {"200", "204", "409"})
