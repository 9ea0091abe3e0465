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
from benchmarks.handlers.setups import SETUPS
from benchmarks.harness import rounds

OURS = "django-nobroker"


def stored(name):
    return json.loads((summary.RESULTS / f"{name}.json").read_text())


def rate(results, name):
    return rounds.figures(results, name)["drain"].median


def three_digits(value):
    return f"{float(f'{value:.3g}'):,g}"


def server_times(name):
    return {
        queue: median(server for server, _workers in scenes[ordinary.TRICKLE])
        for queue, scenes in stored(name)["queues"].items()
    }


def beside_best_celery(workload, aim):
    """Return our rounds and those of Celery's fastest set-up with the same aim."""
    results = stored("realistic")["workloads"][workload]
    setups = [setup for setup in SETUPS if setup.aim == aim and setup.name in results[0]]
    [ours] = [setup.name for setup in setups if setup.queue == OURS]
    celery = [setup.name for setup in setups if setup.queue == "Celery"]
    best = max(celery, key=lambda name: rate(results, name))
    return [[result[name] for result in results] for name in (ours, best)]


def overlap(ours, theirs):
    return min(ours) <= max(theirs) and min(theirs) <= max(ours)


class ReadmeTests(SimpleTestCase):
    def setUp(self):
        self.text = " ".join(page("README.md").section("Speed").split())

    def assert_compares(self, ours, theirs, sentence):
        figures = three_digits(median(ours)), three_digits(median(theirs))
        self.assertIn(sentence.format(*figures), self.text)
        self.assertEqual("a tie" in sentence, overlap(ours, theirs), "Call an overlap a tie.")

    def test_short_jobs_are_beside_celerys_fastest_setup_for_the_defaults(self):
        ours, celery = (
            [run["drain"] for run in runs] for runs in beside_best_celery("orm", "Defaults")
        )
        sentence = (
            "run {} short database jobs a second, against {} with Celery on RabbitMQ. That is a tie"
        )
        self.assert_compares(ours, celery, sentence)

    def test_comparison_has_at_least_seven_rounds(self):
        for results in stored("realistic")["workloads"].values():
            self.assertGreaterEqual(len(results), 7)

    def test_slow_calls_are_beside_celerys(self):
        results = stored("slow-calls")["slots"]["1000"]
        ours, celery = (
            [result[name]["seconds"] for result in results] for name in (OURS, "Celery")
        )
        connections = max(result[OURS]["connections"] for result in results)
        sentence = f"in {{}} seconds on {connections:g} connections. Celery on Redis takes {{}}"
        self.assert_compares(ours, celery, f"{sentence}, also a tie.")

    def test_server_time_is_beside_that_of_the_best_peer(self):
        times = server_times("ordinary")
        peer = min((name for name in times if not name.startswith(OURS)), key=times.get)
        ours, theirs = three_digits(times[OURS]), three_digits(times[peer])
        self.assertIn(f"{ours} ms of CPU time, against {theirs} ms with {peer}.", self.text)

    def test_all_figures_are_of_the_named_version_and_one_machine(self):
        reports = [stored(name) for name in ("realistic", "ordinary", "slow-calls")]
        [(version, _machine)] = {(each["packages"][OURS], each["machine"]) for each in reports}
        self.assertIn(f"for version {version}, on one machine", self.text)


class ManualTests(SimpleTestCase):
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
                *traffic("ordinary", "limits-4"),
                rows,
                *calls("slow-calls", "slow-calls-200", "slow-queries", "short-jobs"),
                workflows.table(stored("workflows")),
                items.table(stored("items")),
            ],
            "benchmarks/results/ordinary.md": traffic(
                "ordinary-mysql", "ordinary-sqlite", "limits-10"
            ),
            "benchmarks/results/realistic.md": [computing],
        }
        for path, expected in pages.items():
            with self.subTest(path):
                blocks = (ROOT / path).read_text(encoding="utf-8").strip().split("\n\n")
                self.assertEqual([block for block in blocks if block.startswith("|")], expected)
