"""The worker as a program: what ends it, and with which exit code."""

import asyncio
import atexit
import os
import signal
import sys
import time

from django.contrib.auth.models import Group
from django.db import connection
from django.test import TransactionTestCase, tag

from django_nobroker import Queue
from django_nobroker.models import Format, WorkerProcess
from tests.support.processes import alone, environment, finish, spawn
from tests.support.work import eventually

HERE = "tests.management.test_processes"
NOWHERE = {
    "sqlite": "/",
    "postgresql": "nobroker_no_such_database",
    "mysql": "nobroker_no_such_database",
}
# Databases that are there and have no tables of ours: the names in the settings themselves.
BARE = {"sqlite": ":memory:", "postgresql": "postgres", "mysql": "information_schema"}


def nothing(job):
    pass


def leave_a_mark(job):
    """Leave a group behind, so that another process can see that the job has run."""
    Group.objects.create(name=f"ran {job.payload}")


def close_streams(job):
    """Close what the log is written to, and then have something logged."""
    sys.stdout.close()
    with sys.stderr:
        raise ValueError


def say_goodbye(job):
    """Leave something to be done when the process ends."""
    atexit.register(print, "goodbye")


async def outstay(job):
    """Run on in a thread that Python waits for at the end of the process."""
    await Group.objects.acreate(name="outstaying")
    await asyncio.shield(asyncio.to_thread(time.sleep, 600))


@alone
class ProcessTests(TransactionTestCase):
    """As a program of its own."""

    def start(self, *args, **variables):
        env = environment() | {"PYTHONWARNINGS": "error", **variables}
        return spawn("-m", "django", "nobroker_work", *args, env=env)

    @tag("any-database")
    def test_finished_burst_exits_with_0(self):
        Queue().enqueue(1)
        said = finish(self.start(f"{HERE}:leave_a_mark", "--burst"))
        self.assertIn("succeeded 1", said)
        self.assertTrue(Group.objects.filter(name="ran 1").exists())

    @tag("any-database")
    def test_clean_exit_runs_atexit_handlers(self):
        Queue().enqueue(1)
        said = finish(self.start(f"{HERE}:say_goodbye", "--burst"))
        self.assertEqual(said.strip().splitlines()[-1], "goodbye")

    @tag("any-database")
    def test_handler_closing_the_streams_does_not_break_logging(self):
        Queue(max_attempts=1).enqueue_many([1, 2])
        said = finish(self.start(f"{HERE}:close_streams", "--burst"))
        self.assertEqual(said.count("ended with ValueError"), 2)
        self.assertIn("dead 2", said)

    def test_abandoned_handler_does_not_delay_the_exit(self):
        Queue().enqueue(1)
        process = self.start(f"{HERE}:outstay", "--shutdown-timeout", "0")
        try:
            eventually(Group.objects.filter(name="outstaying").exists)
        finally:
            os.kill(process.pid, signal.SIGTERM)
        said = finish(process, timeout=30)
        self.assertNotIn("Traceback", said)
        self.assertEqual(Queue().stats().ready, 1)

    @tag("any-database")
    def test_stop_signal_exits_with_0(self):
        for number in (signal.SIGTERM, signal.SIGINT):
            with self.subTest(number=number):
                process = self.start(f"{HERE}:nothing")
                try:
                    eventually(WorkerProcess.objects.filter(pid=process.pid).exists)
                finally:
                    os.kill(process.pid, number)
                said = finish(process)
                self.assertNotIn("Traceback", said)

    @tag("any-database")
    def test_stop_signal_during_startup_exits_with_0(self):
        for number in (signal.SIGTERM, signal.SIGINT):
            with self.subTest(number=number):
                process = self.start("tests.support.slow:handler")
                self.assertEqual(process.stdout.readline(), "importing\n")
                os.kill(process.pid, number)
                self.assertEqual(finish(process), "")

    def one_line(self, said):
        self.assertNotIn("Traceback", said)
        self.assertEqual(len(said.strip().splitlines()), 1, said)

    @tag("any-database")
    def test_bad_usage_exits_with_2(self):
        self.one_line(finish(self.start(f"{HERE}:nosuch"), code=2))
        self.one_line(finish(self.start(f"{HERE}:nothing", "-q", "a b"), code=2))
        said = finish(self.start("--nosuch"), code=2)
        self.assertNotIn("Traceback", said)

    def test_missing_database_exits_with_3(self):
        process = self.start(f"{HERE}:nothing", NOBROKER_TEST_DBNAME=NOWHERE[connection.vendor])
        self.assertNotIn("Traceback", finish(process, code=3))

    def test_missing_tables_exit_with_4(self):
        process = self.start(f"{HERE}:nothing", NOBROKER_TEST_DBNAME=BARE[connection.vendor])
        said = finish(process, code=4)
        self.one_line(said)
        self.assertIn("migrate", said)

    @tag("any-database")
    def test_unknown_table_format_exits_with_5(self):
        Format.objects.update_or_create(key="format", defaults={"version": 99})
        try:
            self.one_line(finish(self.start(f"{HERE}:nothing"), code=5))
        finally:
            Format.objects.all().delete()
