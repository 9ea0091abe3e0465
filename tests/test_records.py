"""The check that each test runs in some job of `.ci/run`."""

import io
import json
import tempfile
from contextlib import redirect_stdout
from pathlib import Path
from unittest import mock

from django.test import SimpleTestCase, tag

from tests.support import records
from tests.support.processes import alone, environment, finish, spawn

SAMPLES = """
import unittest
from django.test import tag

class Samples(unittest.TestCase):
    def test_passes(self):
        pass

    def test_fails(self):
        self.fail()

    def test_skips(self):
        self.skipTest("has no server")

    @tag("chaos")
    def test_left_out(self):
        pass

class SkippedClass(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        raise unittest.SkipTest("has no browser")

    def test_never_starts(self):
        pass
"""
SUBTESTS = """
import unittest

class Samples(unittest.TestCase):
    def test_skips_a_part(self):
        with self.subTest():
            pass
        with self.subTest():
            self.skipTest("has no server")

    def test_skips_each_part(self):
        with self.subTest():
            self.skipTest("has no server")
"""


class CheckTests(SimpleTestCase):
    def setUp(self):
        self.folder = self.enterContext(tempfile.TemporaryDirectory())

    def record_skip(self, reason):
        records.write(self.folder, found=["test_a"], ran=[], skipped={"test_a": reason})

    def assert_verdict(self, code, text):
        with redirect_stdout(io.StringIO()) as output:
            self.assertEqual(records.check(self.folder), code)
        self.assertIn(text, output.getvalue())

    def test_skipped_test_fails_the_check_until_another_job_runs_it(self):
        self.record_skip("has no server")
        self.assert_verdict(1, "test_a (has no server)")
        records.write(self.folder, found=["test_a"], ran=["test_a"], skipped={})
        self.assert_verdict(0, "Every test")

    def test_unselected_test_fails_the_check(self):
        records.write(self.folder, found=["test_a", "test_b"], ran=["test_b"], skipped={})
        self.assert_verdict(1, "test_a (no job started it)")

    def test_excused_test_is_listed_and_passes(self):
        self.record_skip("has no server")
        self.record_skip("the server has max_prepared_transactions = 0")
        self.assert_verdict(0, "Cannot run here: test_a")

    def test_only_tests_that_were_skipped_without_an_excuse_are_tried_again(self):
        skipped = {"needy": "has no server", "excused": "needs a superuser", "ran": "has no server"}
        records.write(self.folder, found=[*skipped, "unselected"], ran=[], skipped=skipped)
        records.write(self.folder, found=["ran"], ran=["ran"], skipped={})
        self.assertEqual(records.only_skipped(self.folder), ["needy"])

    def test_program_is_an_excuse_only_while_it_is_missing(self):
        self.record_skip("needs a program")
        with mock.patch.dict(records.PROGRAMS, {"needs a program": "no-such-program"}):
            self.assert_verdict(0, "Cannot run here: test_a")
        with mock.patch.dict(records.PROGRAMS, {"needs a program": "sh"}):
            self.assert_verdict(1, "test_a (needs a program)")

    def test_folder_without_records_fails_the_check(self):
        self.assert_verdict(1, "has no records")


@alone
@tag("any-database")
class RecordingTests(SimpleTestCase):
    def run_tests(self, source, *options, code):
        """Return the output of a run, and the tests that it found but didn't run."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "test_samples.py").write_text(source)
        env = environment() | {"NOBROKER_TEST_RECORDS": str(folder)}
        output = finish(
            spawn("runtests.py", "--no-bootstrap", *options, folder, env=env), code=code
        )
        [path] = folder.glob("*.json")
        return output, records.never_ran([json.loads(path.read_text())])

    def test_skipped_and_unselected_tests_are_recorded_as_not_run(self):
        expected = {
            "test_samples.Samples.test_left_out",
            "test_samples.Samples.test_skips",
            "test_samples.SkippedClass.test_never_starts",
        }
        for option in ("--parallel=1", "--parallel=2"):
            with self.subTest(option):
                output, missing = self.run_tests(SAMPLES, option, "--exclude-tag=chaos", code=1)
                self.assertIn("1 passed, 1 failed", output)
                self.assertEqual(set(missing), expected)
                self.assertEqual(missing["test_samples.Samples.test_skips"], {"has no server"})

    def test_one_subtest_that_passes_counts_as_a_run(self):
        _, missing = self.run_tests(SUBTESTS, "--parallel=1", code=0)
        self.assertEqual(list(missing), ["test_samples.Samples.test_skips_each_part"])
