"""A measuring process: what it answers, what is told of its failure, and when it ends by itself."""

import json
import os
import signal
from unittest import mock, skipUnless

from django.db import connection
from django.test import SimpleTestCase, TransactionTestCase

from django_nobroker.management.bench.children import Child, environment
from django_nobroker.management.bench.errors import Interrupted, MeasurementFailed
from django_nobroker.models import Job
from tests.support.processes import environment as of_the_tests
from tests.support.processes import spawn
from tests.support.work import eventually

# Holds a measuring process whose work never ends, and says which one that is.
PARENT = """
import json, sys, time
from django_nobroker.management.bench.children import Child
child = Child(json.loads(sys.argv[1]), leads=True)
print(child._process.pid, flush=True)
time.sleep(600)
"""


def task(work, **given):
    """Return work in the test's own database, whose tables are there."""
    name = str(connection.settings_dict["NAME"])
    return {"alias": "default", "name": name, "work": work, "given": given, "is_new": False}


# One job, and then a pause that no test outlasts.
ENDLESS = {"jobs": 1, "gaps": [600, 600]}


def is_alive(pid):
    """Return whether a process runs; one that has ended and is not yet buried does not."""
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


class ChildTests(TransactionTestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, of_the_tests()))

    def test_child_error_is_reported(self):
        with self.assertRaises(MeasurementFailed) as caught:
            Child(task("no_such_work")).answer()
        self.assertIn("KeyError: 'no_such_work'", str(caught.exception))

    def test_child_is_killed_on_request(self):
        child = Child(task("produce", **ENDLESS), leads=True)
        with self.assertRaises(Interrupted):
            child.answer(mock.Mock(side_effect=[None, Interrupted(signal.SIGTERM)]))
        self.assertFalse(child.is_running())

    @skipUnless(os.path.exists("/proc/self"), "needs /proc")
    def test_child_exits_with_its_parent(self):
        with spawn("-c", PARENT, json.dumps(task("produce", **ENDLESS))) as parent:
            pid = int(parent.stdout.readline())
            self.assertTrue(is_alive(pid))
            eventually(Job.objects.filter(queue="bench").exists)
            parent.kill()
        eventually(lambda: not is_alive(pid))


class EnvironmentTests(SimpleTestCase):
    def test_child_inherits_the_python_path(self):
        with mock.patch("sys.path", ["", "/srv/shop"]):
            self.assertEqual(environment()["PYTHONPATH"], f"{os.getcwd()}{os.pathsep}/srv/shop")
