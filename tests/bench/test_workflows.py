"""The table of the benchmark of workflows, and its run on SQLite; no peer is run."""

import json
import sys
from unittest import SkipTest, skipIf

import django
from django.test import SimpleTestCase

from tests.support.processes import ROOT, finish, spawn

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import workflows

OURS = "django-nobroker"
MEASURE = """
import json
from benchmarks import workflows
print(json.dumps(workflows.measure("django-nobroker-tasks@sqlite", {"Chain": 3, "Batches": 2})))
"""


def chain(enqueue, run):
    return {"Chain": {"enqueue": enqueue, "run": run, "both": enqueue + run}}


class WorkflowTests(SimpleTestCase):
    def test_table_has_the_median_and_range_of_each_queue(self):
        results = [{"Celery": chain(1, 2), OURS: chain(*ours)} for ours in ((1, 6), (3, 4), (2, 7))]
        self.assertEqual(
            workflows.table({"sizes": {"Chain": 3}, "rounds": results}).splitlines()[2:],
            [
                f"| Chain | {OURS} | 2.00 (1.00–3.00) | 6.00 (4.00–7.00) | 7.00 (7.00–9.00) |",
                "| Chain | Celery | 1.00 (1.00–1.00) | 2.00 (2.00–2.00) | 3.00 (3.00–3.00) |",
            ],
        )

    @skipIf(sys.version_info < (3, 12) or django.VERSION < (6, 0), "the benchmarks need Django 6.0")
    def test_both_workflows_run_to_their_end(self):
        found = json.loads(finish(spawn("-c", MEASURE)))
        self.assertEqual(
            {name: list(times) for name, times in found.items()},
            {name: list(workflows.COLUMNS) for name in ("Chain", "Batches")},
        )
