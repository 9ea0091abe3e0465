"""The figures in the README and the manual are those of the stored results."""

import json
from statistics import median
from unittest import SkipTest

from django.test import SimpleTestCase

from tests.docs.pages import page
from tests.support.processes import ROOT

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import items, ordinary, realistic, slow_calls, summary, workflows

OURS = "django-nobroker"


def stored(name):
    return json.loads((summary.RESULTS / f"{name}.json").read_text())


def three_digits(value):
    return f"{float(f'{value:.3g}'):,g}"


def server_times(name):
    return {
        queue: median(server for server, _workers in scenes[ordinary.TRICKLE])
        for queue, scenes in stored(name)["queues"].items()
    }


def overlap(ours, theirs):
    return min(ours) <= max(theirs) and min(theirs) <= max(ours)


class ReadmeTests(SimpleTestCase):
    def setUp(self):
        self.text = " ".join(page("README.md").section("Speed").split())

    def assert_compares(self, ours, theirs, sentence):
        figures = three_digits(median(ours)), three_digits(median(theirs))
        self.assertIn(sentence.format(*figures), self.text)
        self.assertEqual("a tie" in sentence, overlap(ours, theirs), "Call an overlap a tie.")

    def test_items_are_beside_those_of_celery_batches(self):
        report = stored("items")
        self.assertGreaterEqual(len(report["rounds"]), 7)
        ours, theirs = (
            [result[name][report["sizes"].index(1000)] for result in report["rounds"]]
            for name in (f"{OURS} on PostgreSQL", "celery-batches on Redis")
        )
        sentence = "{} items a second in calls of 1,000, against {} with celery-batches on Redis."
        self.assert_compares(ours, theirs, sentence)

    def test_latency_is_beside_that_of_django_ox(self):
        queues = stored("ordinary")["queues"]
        ours, theirs = (queues[name]["p50"] for name in (OURS, "django-ox"))
        self.assert_compares(
            ours, theirs, "after {} ms, against {} ms with django-ox, which polls."
        )

    def test_server_time_is_beside_that_of_the_best_peer(self):
        times = server_times("ordinary")
        peer = min((name for name in times if not name.startswith(OURS)), key=times.get)
        ours, theirs = three_digits(times[OURS]), three_digits(times[peer])
        self.assertIn(
            f"{ours} ms of CPU time for each job, against {theirs} ms with {peer}.", self.text
        )

    def test_all_figures_are_of_the_named_version_and_one_machine(self):
        reports = [stored(name) for name in ("items", "ordinary", "workflows")]
        [(version, _machine)] = {(each["packages"][OURS], each["machine"]) for each in reports}
        self.assertIn(f"for version {version}, on one machine", self.text)


class ManualTests(SimpleTestCase):
    def test_realistic_comparison_has_at_least_seven_rounds(self):
        for results in stored("realistic")["workloads"].values():
            self.assertGreaterEqual(len(results), 7)

    def test_each_table_is_a_stored_one(self):
        def traffic(*names):
            return [ordinary.table(stored(name)) for name in names]

        def calls(*names):
            return [
                slow_calls.table(results)
                for name in names
                for results in stored(name)["slots"].values()
            ]

        rows, computing = map(realistic.table, stored("realistic")["workloads"].values())
        pages = {
            "docs/explanation/benchmarks.md": [
                *traffic("ordinary"),
                workflows.table(stored("workflows")),
            ],
            "benchmarks/results/items.md": [items.table(stored("items"))],
            "benchmarks/results/ordinary.md": traffic(
                "ordinary-mysql", "ordinary-sqlite", "limits-4", "limits-10"
            ),
            "benchmarks/results/realistic.md": [rows, computing],
            "benchmarks/results/slow-calls.md": calls(
                "slow-calls", "slow-calls-200", "slow-queries", "short-jobs"
            ),
        }
        for path, expected in pages.items():
            with self.subTest(path):
                blocks = (ROOT / path).read_text(encoding="utf-8").strip().split("\n\n")
                self.assertEqual([block for block in blocks if block.startswith("|")], expected)
