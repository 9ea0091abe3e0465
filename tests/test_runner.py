"""The suite's own runner."""

import os
import signal
import sys
import tempfile
from pathlib import Path
from subprocess import TimeoutExpired
from unittest import mock, skipUnless

from django.test import SimpleTestCase, TestCase, tag

from tests.support.processes import alone, environment, spawn
from tests.support.runner import Runner
from tests.support.work import DEADLINE

HANGING = """
import threading, unittest
from tests.support.time_limit import TimeLimit

class Hanging(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        TimeLimit.seconds, TimeLimit.ends_run = 1, True

    def test_forever(self):
        threading.Event().wait()

class AlsoHanging(Hanging):
    pass
"""
# One process of the pool fails while the other handles SIGTERM, as a worker does.
FAILING = """
import signal, threading, time, unittest
from pathlib import Path
from tests.support.runner import ThenAloneSuite

STARTED = Path(__file__).with_name("started")

class Busy(unittest.TestCase):
    def test_1_handles_sigterm(self):
        signalled = threading.Event()
        signal.signal(signal.SIGTERM, lambda *args: signalled.set())
        STARTED.touch()
        while not signalled.is_set() and not ThenAloneSuite.is_stopping.value:
            time.sleep(0.01)

    def test_2_never_starts(self):
        pass

class Failing(unittest.TestCase):
    def test_fails(self):
        while not STARTED.exists():
            time.sleep(0.01)
        self.fail()

class Later(unittest.TestCase):
    def test_never_starts(self):
        pass
"""
UNPICKLABLE = """
import threading, unittest

class SubTests(unittest.TestCase):
    def test_parameter(self):
        with self.subTest("locked", lock=threading.Lock()):
            self.assertEqual("left", "right")

    def test_passes(self):
        pass

class Errors(unittest.TestCase):
    def test_error(self):
        raise LookupError("no such order", threading.Lock())

    def test_error_in_subtest(self):
        with self.subTest(number=7):
            raise LookupError("no such customer", threading.Lock())
"""


@alone
@tag("any-database")
class TimeLimitTests(SimpleTestCase):
    def test_hanging_test_ends_the_run_with_its_stack(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "test_hanging.py").write_text(HANGING)
        for processes in (1, 2):
            with self.subTest(processes=processes):
                run = spawn("runtests.py", "--no-bootstrap", "--parallel", processes, folder)
                self.addCleanup(run.kill)
                output, _ = run.communicate(timeout=DEADLINE)
                self.assertNotEqual(run.returncode, 0)
                title = r"\nERROR: \S*Hanging\.test_forever is still running after 1 s"
                self.assertRegex(output, title)
                self.assertRegex(output, r'test_hanging.py", line \d+ in test_forever')


@alone
@tag("any-database")
@skipUnless(sys.platform == "linux", "Only Linux runs tests in parallel.")
class FailFastTests(SimpleTestCase):
    def test_run_ends_although_another_process_handles_sigterm(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "test_failing.py").write_text(FAILING)
        options = ("--no-bootstrap", "--parallel=2", "--failfast")
        env = environment() | {"NOBROKER_TEST_RECORDS": ""}
        run = self.enterContext(spawn("runtests.py", *options, folder, env=env, process_group=0))
        try:
            output, _ = run.communicate(timeout=DEADLINE)
        except TimeoutExpired:
            os.killpg(run.pid, signal.SIGKILL)
            raise
        self.assertEqual(run.returncode, 1)
        self.assertIn("1 passed, 1 failed, 0 skipped", output)


@alone
@tag("any-database")
@skipUnless(sys.platform == "linux", "Only Linux runs tests in parallel.")
class UnpicklableFailureTests(SimpleTestCase):
    def test_each_failure_is_named_and_counted(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "test_unpicklable.py").write_text(UNPICKLABLE)
        env = environment() | {"NOBROKER_TEST_RECORDS": ""}
        run = spawn("runtests.py", "--no-bootstrap", "--parallel=2", folder, env=env)
        self.addCleanup(run.kill)
        output, _ = run.communicate(timeout=DEADLINE)
        self.assertIn("1 passed, 3 failed, 0 skipped", output)
        self.assertRegex(output, r"(?s)\nFAIL: test_parameter .*\[locked\].*'left' != 'right'")
        self.assertRegex(output, r"(?s)\nERROR: test_error .*in test_error\n.*no such order")
        self.assertRegex(output, r"(?s)\nERROR: test_error_in_subtest .*number=7.*no such customer")


class SelectionTests(SimpleTestCase):
    def test_servers_skip_only_tests_that_cannot_depend_on_them(self):
        runner = Runner(exclude_tags=["no-database"])
        for base, tags, expected in (
            (SimpleTestCase, {"locks"}, False),
            (SimpleTestCase, {"alone"}, True),
            (SimpleTestCase, {"driver"}, True),
            (TestCase, set(), True),
        ):
            test = type("Sample", (base,), {"tags": tags})()
            self.assertEqual(runner.is_selected(test), expected, tags)

    def test_lengthy_test_leaves_only_the_default_run(self):
        test = type("Sample", (TestCase,), {"tags": {"lengthy", "locks"}})()
        other_job = Runner(job_tags=["locks"], exclude_tags=["exhaustive", "full-only"])
        self.assertTrue(other_job.is_selected(test))
        self.assertTrue(Runner(exhaustive=True).is_selected(test))
        default = Runner(exhaustive=False)
        self.assertFalse(default.is_selected(test))
        with mock.patch("os.name", "nt"):
            self.assertTrue(default.is_selected(test))

    def test_servers_repeat_an_exhaustive_test_only_if_it_has_their_tag_itself(self):
        regular = Runner(job_tags=["locks"], exclude_tags=["full-only"])
        full = Runner(job_tags=["locks"])
        for tags, expected in (
            (set(), True),
            ({"exhaustive"}, False),
            ({"exhaustive", "locks"}, True),
            ({"exhaustive", "pages"}, True),
        ):
            test = type("Sample", (TestCase,), {"tags": tags, "__module__": __name__})()
            with mock.patch(f"{__name__}.TAGS", ["locks"], create=True):
                self.assertEqual(regular.is_selected(test), expected, tags)
                self.assertTrue(full.is_selected(test), tags)

    def test_long_test_runs_on_one_database_unless_it_has_the_tag_dialect(self):
        jobs = {
            "sqlite": Runner(exhaustive=True, exclude_tags=["on-postgresql"]),
            "postgresql": Runner(job_tags=["locks", "pages", "faults"], exclude_tags=["full-only"]),
            "mariadb": Runner(job_tags=["dialect"]),
        }
        for tags, expected in (
            ({"lengthy"}, ["sqlite"]),
            ({"lengthy", "pages"}, ["postgresql"]),
            ({"exhaustive", "locks"}, ["postgresql"]),
            ({"alone"}, ["sqlite"]),
            ({"alone", "faults"}, ["postgresql"]),
            ({"exhaustive", "dialect"}, [*jobs]),
            ({"alone", "dialect"}, [*jobs]),
        ):
            test = type("Sample", (TestCase,), {"tags": tags})()
            found = [name for name, job in jobs.items() if job.is_selected(test)]
            self.assertEqual(found, expected, tags)
