"""The suite's own runner."""

import tempfile
from pathlib import Path

from django.test import SimpleTestCase, tag

from tests.support.processes import alone, spawn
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
