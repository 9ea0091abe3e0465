"""What a container needs from a worker: waiting, a liveness probe, output and signals."""

import os
import shutil
import signal
from unittest import mock

from django.core.management import CommandError, call_command
from django.test import SimpleTestCase, tag

from tests.support.exits import STARTED, ExitCase

from . import stage

NO_SERVER = {"NAME": "/"}


@tag("any-database")
class OptionTests(SimpleTestCase):
    def test_invalid_wait_is_named(self):
        for value in ("-1", "soon", "nan", "inf", ""):
            with self.subTest(value), self.assertRaisesMessage(CommandError, "--wait"):
                call_command("nobroker_work", f"--wait={value}", verbosity=0)
        with self.assertRaisesMessage(CommandError, "--wait") as raised:
            call_command("nobroker_work", wait="soon", verbosity=0)
        self.assertEqual(raised.exception.returncode, 2)

    def test_invalid_heartbeat_file_exits_with_2(self):
        for value in ("/nonexistent/alive", os.path.dirname(__file__), "", "a\0b"):
            with self.subTest(value):
                with self.assertRaisesMessage(CommandError, "--heartbeat-file") as raised:
                    call_command("nobroker_work", heartbeat_file=value, verbosity=0)
                self.assertEqual(raised.exception.returncode, 2)


@tag("any-database")
class ContainerTests(ExitCase):
    def assert_is_touched(self, path):
        self.wait_for(path.exists, "the heartbeat file")
        os.utime(path, (0, 0))
        self.wait_for(lambda: path.stat().st_mtime > 0, "another heartbeat")

    def test_wait_ends_with_the_code_of_what_is_missing(self):
        empty = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self.scene / "empty")}
        for database, code in ((empty | NO_SERVER, 3), (empty, 4)):
            for options in ((), ("--processes", 2)):
                with self.subTest(code=code, options=options):
                    self.database = database
                    said = self.work("--wait", 2, *options).wait(code)
                    self.assertLessEqual(said.count("Waiting for the database"), 1)

    def test_waiting_worker_touches_the_heartbeat_file_and_can_be_stopped(self):
        self.database = NO_SERVER
        worker = self.work("--wait", 600, "--heartbeat-file", self.scene / "alive")
        self.wait_until_said(worker, "Waiting for the database")
        self.assert_is_touched(self.scene / "alive")
        self.assertEqual(worker.stop().count("Waiting for the database"), 1)

    def test_heartbeat_file_is_touched_while_a_job_runs(self):
        for options in ((), ("--preload",)):
            self.queue.enqueue(["chdir", "wait"])
            worker = self.work("--heartbeat-file", os.path.relpath(self.scene / "alive"), *options)
            self.wait_for_mark("started", len(self.programs))
            self.assert_is_touched(self.scene / "alive")
            self.mark("go")
            worker.stop()
            (self.scene / "go").unlink()

    def test_heartbeat_file_that_becomes_unwritable_is_logged_once_and_jobs_run(self):
        (self.scene / "run").mkdir()
        worker = self.work("--heartbeat-file", self.scene / "run" / "alive")
        self.wait_until_said(worker, STARTED)
        shutil.move(self.scene / "run", self.scene / "gone")
        self.wait_until_said(worker, "--heartbeat-file cannot be written")
        self.queue.enqueue([])
        self.wait_for_states(done=1)
        self.assertEqual(worker.stop().count("--heartbeat-file"), 1)

    def test_output_appears_while_the_worker_runs(self):
        buffered = stage.environment() | {"PYTHONUNBUFFERED": ""}
        self.queue.enqueue(["print"])
        with mock.patch.object(stage, "environment", lambda: buffered):
            worker = self.work()
        self.wait_until_said(worker, "from the job")
        self.assertIn(STARTED, worker.said)

    def test_root_handler_that_a_job_adds_does_not_double_the_log(self):
        self.queue.enqueue(["log"])
        self.assertEqual(self.work("--burst").wait().count("The job is dead"), 1)

    def test_user_signals_do_not_end_the_parent(self):
        parent = self.work("--processes", 1)
        self.wait_until_said(parent, STARTED)
        parent.send(signal.SIGUSR1)
        parent.send(signal.SIGUSR2)
        self.queue.enqueue([])
        self.wait_for_states(done=1)
        parent.stop()
