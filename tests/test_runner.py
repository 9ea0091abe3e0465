"""The suite's own runner."""

import tempfile
from pathlib import Path

from django.test import SimpleTestCase, TestCase, tag

from tests.support.processes import alone, spawn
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
