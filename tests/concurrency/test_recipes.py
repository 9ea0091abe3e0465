"""Each recipe of the manual that starts a process, under each fault.

| Fault during a job      | Container           | Hourly run | Consumer   | HTTP worker |
|-------------------------|---------------------|------------|------------|-------------|
| The connection is cut   | runs once           | runs once  | runs once  |             |
| It outlasts a lease     | runs once           | runs once  | runs once  | runs once   |
| SIGTERM                 | finishes            | finishes   | finishes   | finishes    |
| SIGTERM to all          | finishes            |            |            |             |
| Everything is killed    | runs again          | runs again | runs again | runs again  |
| Another process is lost | replaced, or exit 1 |            |            | runs again  |
"""

import os
import signal
import socket
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from unittest import skipIf, skipUnless

from django.core.management import call_command
from django.db import connection
from django.test import tag

from django_nobroker import Queue, Rate
from django_nobroker.worker.runtime import system
from tests.api.base import CLIENTS
from tests.support.rows import alter, expire
from tests.support.work import fresh

from .stage import QUICK, ProcessTestCase, cut_other_sessions, process_is_there


def send(number, pids):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@skipUnless(os.path.exists("/proc/self/task"), "finds processes in /proc")
class Faults:
    """The rows that apply to every recipe. Each test begins with a running job."""

    forks = False
    nobroker = QUICK | {
        "HANDLER": "tests.concurrency.programs.recipes.work",
        "API_CLIENTS": CLIENTS,
        # The job is leased while the recipe's other processes start and compete for the CPU.
        "VISIBILITY_TIMEOUT": 10.0,
    }
    queue_name = "default"
    # Whether the recipe runs nobroker_work, which renews leases and logs its stop.
    has_worker = True

    def setUp(self):
        super().setUp()
        self.queue = Queue(self.queue_name)
        self.job = self.enqueue()
        self.program = self.launch()
        self.wait_for_mark("started")

    def enqueue(self, **options):
        return self.queue.enqueue({"path": "cat.jpg"}, **options)

    def launch(self):
        program = self.start("recipe", "-m", "tests.concurrency.programs.recipes", *self.recipe)
        self.addCleanup(self.kill, program)
        return program

    def kill(self, program):
        if not program.has_ended:
            send(signal.SIGKILL, system.trees([program.process.pid]))
            program.kill()

    def assert_finishes(self, *, runs=1):
        self.mark("go")
        self.wait_for(lambda: fresh(self.job).state == "done", "the job is done")
        self.assertEqual((fresh(self.job).attempts, len(self.marks("started"))), (runs, runs))

    def assert_stops_after_its_job(self, code=0):
        if self.has_worker:
            self.wait_until_said(self.program, "Waiting for 1 running job")
        self.assertFalse(self.program.has_ended)
        self.assert_finishes()
        self.program.wait(code)

    def assert_restart_repeats_the_job(self):
        expire(self.job)
        self.launch()
        self.assert_finishes(runs=2)

    @tag("faults")
    @skipIf(connection.vendor == "sqlite", "needs a server")
    def test_cut_connection_repeats_no_job(self):
        cut_other_sessions()
        self.assert_finishes()
        self.enqueue()
        self.wait_for_states(done=2)

    def test_job_that_outlasts_the_usual_lease_runs_once(self):
        until = fresh(self.job).lease_expires_at
        if self.has_worker:
            later = until + timedelta(seconds=self.nobroker["VISIBILITY_TIMEOUT"])
            self.wait_for(lambda: fresh(self.job).lease_expires_at > later, "the renewals")
        else:
            alter(self.job, lease_expires_at=until - timedelta(minutes=2))
            call_command("nobroker", "recover", stdout=StringIO())
        self.assert_finishes()

    def test_sigterm_lets_the_job_finish(self):
        self.program.send(signal.SIGTERM)
        self.assert_stops_after_its_job()

    def test_job_runs_again_after_a_kill(self):
        self.kill(self.program)
        self.assert_restart_repeats_the_job()


class ContainerTests(Faults, ProcessTestCase):
    recipe = ["container"]

    def setUp(self):
        super().setUp()
        self.wait_for_mark("site", 2)
        self.wait_until_said(self.program, "Ctrl-C stops it", 2)
        self.worker_pid, self.supervisor_pid = map(int, self.marks("started")[0].split())
        self.site_pid, self.gunicorn_pid = map(int, self.marks("site")[0].split())
        self.pids = system.trees([self.program.process.pid])
        # As a platform does, once the script has exited.
        self.addCleanup(send, signal.SIGKILL, self.pids)

    def test_sigterm_to_every_process_lets_the_job_finish(self):
        self.program.send(signal.SIGTERM)
        send(signal.SIGTERM, set(self.pids) - {self.program.process.pid})
        self.assert_stops_after_its_job()
        self.assertEqual(list(filter(process_is_there, self.pids)), [])

    def test_killed_children_are_replaced(self):
        send(signal.SIGKILL, [self.worker_pid, self.site_pid])
        self.wait_for_mark("site", 3)
        self.wait_until_said(self.program, "Ctrl-C stops it", 3)
        self.assert_finishes(runs=2)
        self.assertFalse(self.program.has_ended)

    def test_container_exits_if_gunicorn_is_killed(self):
        os.kill(self.gunicorn_pid, signal.SIGKILL)
        self.assert_stops_after_its_job(code=1)

    def test_container_exits_if_the_supervisor_is_killed(self):
        os.kill(self.supervisor_pid, signal.SIGKILL)
        self.program.wait(1)
        self.assertFalse(process_is_there(self.gunicorn_pid))


class HourlyRunTests(Faults, ProcessTestCase):
    recipe = ["hourly"]

    def test_one_run_waits_for_a_rate(self):
        for _ in range(6):
            self.enqueue(rate=Rate(2, per=1))
        self.mark("go")
        self.wait_for_states(done=7)


class ConsumerTests(Faults, ProcessTestCase):
    recipe = ["consumer"]
    queue_name = "webhooks"
    has_worker = False


class HttpWorkerTests(Faults, ProcessTestCase):
    queue_name = "images"
    has_worker = False
    # Its only connection is to the web server, which the test below kills.
    test_cut_connection_repeats_no_job = None

    def launch(self):
        reserved = self.enterContext(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        self.server = self.start("server", "-m", "tests.api.programs", "serve", port)
        self.wait_until_said(self.server, str(port))
        self.recipe = ["http_worker", port]
        return super().launch()

    def test_worker_exits_if_the_server_is_killed(self):
        self.server.kill()
        self.mark("go")
        self.program.wait(1)
        self.assert_restart_repeats_the_job()
