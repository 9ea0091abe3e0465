"""Starts workers as a shell does, and finds every process that descends from them."""

import json
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from unittest import skipUnless

from tests.concurrency.stage import ProcessTestCase, Program
from tests.support.processes import environment

PACKAGE = os.environ.get("ORDINARY_PACKAGE")


@skipUnless(sys.platform == "linux", "Only on Linux does a worker find its descendants.")
class WorkerTestCase(ProcessTestCase):
    def setUp(self):
        super().setUp()
        self.env = environment() | {
            "DJANGO_SETTINGS_MODULE": "tests.ordinary.settings",
            "NOBROKER_TEST_CHANGES": json.dumps({"NOBROKER": self.nobroker}),
            "NOBROKER_TEST_SCENE": str(self.scene),
            # For what multiprocessing leaves behind when it is killed.
            "TMPDIR": str(self.scene),
        }
        if PACKAGE:
            # Only the package: the checkout's own tests must not hide these.
            (self.scene / "django_nobroker").symlink_to(Path(PACKAGE, "django_nobroker").resolve())
            self.env["PYTHONPATH"] = os.pathsep.join([str(self.scene), self.env["PYTHONPATH"]])
            self.env["PYTHONSAFEPATH"] = "1"

    def clear(self):
        for program in self.programs:
            self.kill(program)
        super().clear()

    def start_worker(self, *options, **variables):
        log = self.scene / f"worker-{len(self.programs)}.log"
        env = self.env | variables | {"ORDINARY_WORKER": str(log)}
        command = ["-m", "django", "nobroker_work", *options]
        self.programs.append(Program(log, *command, env=env, is_forked=False))
        return self.programs[-1]

    def processes_of(self, worker):
        """Return the IDs of a worker's live processes, orphans included, by their environment."""
        variable, found = f"ORDINARY_WORKER={worker.log}\0".encode(), []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if variable in (path / "environ").read_bytes():
                    found.append(int(path.name))
        return found

    def kill(self, worker):
        worker.kill()
        while pids := self.processes_of(worker):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def assert_exits(self, worker):
        """Assert that a worker which was told to stop exits with 0, and leaves no process."""
        worker.wait()
        self.wait_for(lambda: not self.processes_of(worker), "the worker's last process ends")
        self.assertNotIn("; restarting.", worker.said)

    def assert_exits_when_asked(self, worker):
        self.wait_until_said(worker, "Ctrl-C stops it")
        self.assertFalse(worker.has_ended, worker.said)
        worker.send(signal.SIGTERM)
        self.assert_exits(worker)
