"""manage.py nobroker_bench as a program: what it prints, and that nothing of it is left behind."""

import io
import json
import os
import signal
import subprocess
import time
from pathlib import Path
from unittest import mock

from django.core.management import CommandError, call_command
from django.db import connection
from django.test import SimpleTestCase, TransactionTestCase, override_settings, tag

from django_nobroker import Queue
from django_nobroker.management.bench.plan import MEASUREMENTS
from django_nobroker.models import Job
from django_nobroker.tasks import SUPPORTED
from tests.support.processes import alone, environment, finish, spawn
from tests.support.work import eventually

# As little as can be measured.
TINY = ["--quick", "--jobs", "20", "--rows", "20", "--rounds", "1"]
TINY += ["--snapshot-jobs", "20", "--memory-jobs", "20"]


def start(*args, **options):
    return spawn("-m", "django", "nobroker_bench", *args, **options)


def databases_of(pid):
    """Return the databases that a process with this id has made and not dropped."""
    part = f"_nobroker_bench_{pid}"
    if connection.vendor == "sqlite":
        home = Path(connection.settings_dict["NAME"]).parent
        return [path for path in home.iterdir() if part in path.name]
    catalogue = {
        "postgresql": "SELECT datname FROM pg_database",
        "mysql": "SELECT schema_name FROM information_schema.schemata",
    }
    with connection.cursor() as cursor:
        cursor.execute(catalogue[connection.vendor])
        return [name for (name,) in cursor.fetchall() if part in name]


@alone
class WholeTests(TransactionTestCase):
    def setUp(self):
        Queue().enqueue_many(range(3))
        Queue("bench").enqueue(4)
        self.before = list(Job.objects.order_by("id").values())

    def assert_nothing_is_left(self, process):
        self.assertEqual(databases_of(process.pid), [])
        self.assertEqual(list(Job.objects.order_by("id").values()), self.before)

    @tag("any-database")
    def test_everything_is_measured_and_nothing_is_left(self):
        process = start("--json", *TINY, stderr=subprocess.DEVNULL)
        told = json.loads(finish(process, timeout=300))
        self.assert_nothing_is_left(process)
        self.assertEqual(set(told["rounds"]), set(MEASUREMENTS))
        for name, rounds in told["rounds"].items():
            self.assertEqual(len(rounds), 1, name)
            for part, figures in rounds[0].items():
                with self.subTest(measurement=name, part=part):
                    self.assertGreater(figures["jobs"], 0)
                    self.assertGreater(len(figures), 1)
                    self.assertGreaterEqual(min(figures.values()), 0)
        killed = told["rounds"]["kill"][0]["kill"]
        self.assertEqual((killed["done"], killed["lost"]), (killed["jobs"], 0))
        self.assertGreaterEqual(killed["runs"], killed["jobs"])
        self.assertEqual("task" in told["rounds"]["drain"][0], SUPPORTED)
        self.assertEqual(len(told["summary"]), 12 + 2 * SUPPORTED)
        for line in told["summary"]:
            with self.subTest(line=line["what"]):
                self.assertGreater(line["ours"]["median"], 0)
        self.assertEqual(set(told), DOCUMENT)
        self.assertIn(connection.display_name, told["versions"]["server"])

    def test_command_prints_progress_and_a_table(self):
        # On every database those that need a second process; the others are tested in-process.
        process = start("--only", "latency", "kill", *TINY)
        said = finish(process, timeout=300)
        self.assertIn("1/2 round 1: latency\n", said)
        self.assertIn("2/2 round 1: kill -9\n", said)
        self.assertRegex(said, r"\ncommit to start, p50 +[\d,.]+ +[\d,.]+ +ms ")
        self.assertIn("\nkill -9, ", said)
        self.assertIn(" done, 0 lost, ", said)
        self.assert_nothing_is_left(process)

    @tag("any-database")
    def test_project_settings_do_not_affect_the_benchmark(self):
        env = environment() | {"DJANGO_SETTINGS_MODULE": "tests.bench.settings"}
        process = start("--only", "drain", "--rounds", "1", "--jobs", "20", env=env)
        said = finish(process)
        self.assertIn("\ndrain, plain handler", said)
        self.assertEqual("\ndrain, @task" in said, SUPPORTED)
        self.assert_nothing_is_left(process)

    def test_signals_leave_nothing_behind(self):
        for number in (signal.SIGINT, signal.SIGTERM):
            with self.subTest(signal=number.name):
                process = start("--only", "latency", "--jobs", "10000")
                with process:
                    eventually(lambda pid=process.pid: databases_of(pid))
                    # Into the work, or into the making of the tables: all the same.
                    time.sleep(0.3)
                    process.send_signal(number)
                    said = finish(process, code=128 + number)
                self.assertIn(f"CommandError: Interrupted by {number.name}", said)
                self.assertNotIn("Traceback", said)
                self.assert_nothing_is_left(process)

    @tag("any-database")
    def test_a_measurement_that_fails_leaves_nothing_behind(self):
        process = spawn(
            "-c",
            "from django_nobroker.management.bench import plan\n"
            "plan.MEASUREMENTS['memory'] = lambda sizes: [plan.Step('broken', 'drain', {})]\n"
            "from django.core.management import execute_from_command_line\n"
            "execute_from_command_line(['', 'nobroker_bench', '--only', 'memory', '--quick'])",
        )
        said = finish(process, code=1)
        self.assertIn("CommandError: A measurement failed.", said)
        self.assertIn("missing 2 required keyword-only arguments: 'part' and 'jobs'", said)
        self.assert_nothing_is_left(process)


DOCUMENT = {
    "format",
    "date",
    "machine",
    "versions",
    "warnings",
    "options",
    "rounds",
    "summary",
}


class UsageTests(SimpleTestCase):
    databases = {"default"}

    def refused(self, *args, code=2):
        with self.assertRaises(CommandError) as caught:
            call_command("nobroker_bench", *args, stderr=io.StringIO())
        self.assertEqual(caught.exception.returncode, code)
        return str(caught.exception)

    def test_unknown_alias_is_refused(self):
        self.assertIn("nosuch", self.refused("--database", "nosuch"))

    def test_zero_sizes_are_refused(self):
        for option in ("--rounds", "--jobs", "--rows", "--snapshot-jobs", "--memory-jobs"):
            with self.subTest(option=option):
                self.refused(option, "0")

    def test_system_without_fork_is_refused(self):
        with mock.patch.object(os, "fork"):
            del os.fork
            self.assertIn("Windows", self.refused("--quick"))

    def test_unknown_measurement_is_refused(self):
        with self.assertRaisesMessage(CommandError, "'nosuch'"):
            call_command("nobroker_bench", "--only", "nosuch")

    @override_settings(NOBROKER={"NOTIFY": "often"})
    def test_invalid_settings_are_refused(self):
        self.assertIn("NOTIFY", self.refused("--only", "memory"))
