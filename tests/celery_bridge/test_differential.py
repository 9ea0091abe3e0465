"""Runs the same scenarios on Celery with Redis and on the bridge, and checks the guide's table.

It starts a Redis server of its own, and is skipped if `redis-server` is not installed.
"""

import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from importlib.util import find_spec
from unittest import mock, skipUnless

from celery import chord
from celery.backends.redis import RedisBackend
from django.db import connection
from django.test import SimpleTestCase, tag

from django_nobroker.testing import run_due
from tests.concurrency.stage import QUICK, ProcessTestCase
from tests.support.processes import ROOT, environment, finish, spawn

from . import differential
from .base import BridgeMixin
from .project import calls

# The modules with scenarios, and those of their applications.
APPS = {"scenarios": "project", "crossed": "surroundings"}
WORKERS = {
    "celery": "-m celery -A {} worker -B -s {} -c 1 -X unserved --without-mingle --without-gossip",
    "bridge": "-m django nobroker_work --processes 1 --exclude unserved",
}


def statuses():
    """Return the status of each row of the compatibility table, by its first cell."""
    text = (ROOT / "docs/reference/celery.md").read_text()
    return dict(re.findall(r"^\| (.+?) \| (Same|Differs|Unsupported) \|", text, re.MULTILINE))


def declared(*modules):
    """Return each scenario's row and known differences. Importing them would connect signals."""
    code = (
        f"import json; from {differential.__name__} import running, {', '.join(modules)}; "
        "print(json.dumps({name: found[1:] for name, found in running.SCENARIOS.items()}))"
    )
    return json.loads(finish(spawn("-c", code)))


class TableTests(SimpleTestCase):
    def test_compatibility_table_agrees_with_the_scenarios(self):
        scenarios, covered = declared(*APPS), set()
        for cell, status in statuses().items():
            with self.subTest(cell):
                found = {name for name, (row, _) in scenarios.items() if cell.startswith(row)}
                self.assertTrue(found, "The row has no scenario.")
                self.assertEqual(status != "Same", any(scenarios[name][1] for name in found))
                covered |= found
        self.assertEqual(covered, set(scenarios))


@skipUnless(shutil.which("redis-server") and find_spec("redis"), "Redis is not installed.")
class RedisTestCase(ProcessTestCase):
    def start_redis(self):
        socket = self.scene / "redis"
        options = ["--port", "0", "--unixsocket", socket, "--save", ""]
        server = subprocess.Popen(["redis-server", *options], stdout=subprocess.DEVNULL)
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        self.wait_for(socket.exists, "Redis")
        return f"redis+socket://{socket}"


@tag("any-database")
class RedisChordTests(BridgeMixin, RedisTestCase):
    def test_chord_that_was_started_through_a_broker_calls_back_once(self):
        self.configure(result_backend=self.start_redis())
        native, echo = RedisBackend(app=self.app, url=self.app.backend.url), self.task("echo")
        methods = {name: getattr(native, name) for name in ("apply_chord", "set_chord_size")}
        with mock.patch.multiple(self.app.backend, **methods):
            chord([echo.s("a"), echo.s("b")], echo.s()).delay()
        run_due()
        self.assertEqual(calls, ["a", "b", ["a", "b"]])


class DifferentialTests(RedisTestCase):
    def start_side(self, module, side, broker, results):
        app = f"{differential.__name__}.{APPS[module]}"
        notes = self.scene / side
        notes.mkdir()
        nobroker = QUICK | {"CELERY_APP": f"{app}.app"} if side == "bridge" else {}
        env = environment() | {
            "DJANGO_SETTINGS_MODULE": "tests.concurrency.programs.settings",
            "NOBROKER_TEST_CHANGES": json.dumps({"NOBROKER": nobroker}),
            "DIFFERENTIAL_BROKER": broker,
            "DIFFERENTIAL_RESULTS": results,
            "DIFFERENTIAL_NOTES": str(notes),
            # Otherwise, Celery's worker refuses pickle in a container that runs as root.
            "C_FORCE_ROOT": "1",
            "PYTHONWARNINGS": "ignore",
        }
        command = [
            "-m",
            f"{differential.__name__}.{module}",
            *WORKERS[side].format(app, notes / "beat").split(),
        ]
        with (notes / "log").open("w") as log:
            process = spawn(*command, env=env, stdout=log, start_new_session=True)
        self.addCleanup(self.kill_group, process)
        return process, notes

    def kill_group(self, process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def results_of(self, process, notes):
        self.assertEqual(process.wait(300), 0, (notes / "log").read_text()[-6000:])
        return json.loads((notes / "results").read_text())

    @tag("any-database")
    def test_features_are_equal_or_differ_as_documented(self):
        self.compare("scenarios")

    def test_features_in_django_code_are_equal_or_differ_as_documented(self):
        self.compare("crossed")

    def compare(self, module):
        redis = self.start_redis()
        sides = [
            self.start_side(module, "celery", redis, f"{redis}?virtual_host=1"),
            self.start_side(module, "bridge", "nobroker://", f"{redis}?virtual_host=2"),
        ]
        celery, bridge = (self.results_of(*side) for side in sides)
        self.maxDiff = None
        for name, (_, differences) in declared(module).items():
            with self.subTest(name):
                if "dropped" in name and connection.vendor == "sqlite":
                    continue  # There is no server.
                if differences:
                    self.assertEqual({"celery": celery[name], "bridge": bridge[name]}, differences)
                else:
                    self.assertEqual(bridge[name], celery[name])
