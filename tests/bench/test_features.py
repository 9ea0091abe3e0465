"""The benchmark of every feature runs its cases, and refuses one that does nothing."""

import sys
from unittest import SkipTest, skipIf

import django
from django.test import SimpleTestCase

from tests.support.processes import ROOT, finish, spawn

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import features
from benchmarks.shop.meter import Cost

OPTIONS = "--no-bootstrap", "--database=sqlite", "--size=1"
# Each case runs once, at the size of the warm-up.
EVERY_CASE = """
from benchmarks import features
measure = features.measure
features.measure = lambda *args, **warm_up: measure(*args, **warm_up) if warm_up else {}
features.table = lambda costs: sorted({interface for _, interface in costs})
features.main()
"""
BROKEN = """
from django.core import management
from benchmarks import features
call = management.call_command
management.call_command = lambda name, *args, **kwargs: name == "migrate" and call(name, **kwargs)
features.main()
"""


class TableTests(SimpleTestCase):
    def test_ratio_includes_the_server(self):
        costs = {("retry", "admin"): {100: Cost(30, 10, 0.5), 1000: Cost(20, 100, 0.05)}}
        self.assertEqual(
            features.table(costs).splitlines()[2],
            "| retry | admin | 100 / 1,000 | 30.0 / 20.0 | 10.0 / 100 | 0.5 / 0.05 | 3.00 |",
        )


@skipIf(sys.version_info < (3, 12) or django.VERSION < (6, 0), "the benchmarks need Django 6.0")
class RunTests(SimpleTestCase):
    def test_statements_are_counted_at_both_sizes(self):
        output = finish(spawn("-m", "benchmarks.features", *OPTIONS, "--only=enqueue a payload"))
        self.assertRegex(output, r"\| enqueue a payload \| Python \| 5 / 50 \|.* \| 1 / 1 \|")

    def test_every_case_does_its_work(self):
        output = finish(spawn("-c", EVERY_CASE, *OPTIONS), timeout=300)
        for interface in ("Python", "command", "admin", "HTTP"):
            self.assertIn(repr(interface), output)

    def test_case_that_does_nothing_fails_the_run(self):
        output = finish(spawn("-c", BROKEN, *OPTIONS, "--only=purge"), code=1)
        self.assertIn("purge (command) didn't do its work", output)
