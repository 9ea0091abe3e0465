"""The figures in the README and the manual are those of the stored results."""

import json
from statistics import median
from unittest import SkipTest

from django.test import SimpleTestCase

from tests.docs.pages import page
from tests.support.processes import ROOT

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import ordinary, realistic, rounds, slow_calls, summary
from benchmarks.handlers.setups import AIMS, SETUPS

OURS = "django-nobroker"


def stored(name):
    return json.loads((summary.RESULTS / f"{name}.json").read_text())


def rate(results, name):
    return rounds.figures(results, name)["drain"].median


def two_digits(value):
    return f"{float(f'{value:.2g}'):,g}"


def beside_best_peer(figures, ours, best):
    """Return our figure, and a remark with the best one of another package."""
    peer = best((name for name in figures if not name.startswith(OURS)), key=figures.get)
    return two_digits(figures[ours]), f"({peer}: {two_digits(figures[peer])})"


def server_time(name):
    times = {
        queue: median(server for server, _workers in scenes[ordinary.TRICKLE])
        for queue, scenes in stored(name)["queues"].items()
    }
    return beside_best_peer(times, OURS, min)


def beside_best_celery(workload, aim):
    """Return our rounds and those of Celery's fastest set-up with the same aim."""
    results = stored("realistic")["workloads"][workload]
    setups = [setup for setup in SETUPS if setup.aim == aim and setup.name in results[0]]
    [ours] = [setup.name for setup in setups if setup.queue == OURS]
    celery = [setup.name for setup in setups if setup.queue == "Celery"]
    best = max(celery, key=lambda name: rate(results, name))
    return [[result[name] for result in results] for name in (ours, best)]


def comparison(workload, aim, key, write=rounds.number):
    medians = (median(run[key] for run in runs) for runs in beside_best_celery(workload, aim))
    return "{} (Celery: {})".format(*map(write, medians))


def thousand_calls(key, summarize):
    results = stored("slow-calls")["slots"]["1000"]
    figures = {name: summarize(result[name][key] for result in results) for name in results[0]}
    return beside_best_peer(figures, OURS, min)


def no_op_rate(database):
    results = stored("published")["rounds"]
    names = [name for name in results[0] if name.endswith(f"@{database}")]
    rates = {name.partition("@")[0]: rate(results, name) for name in names}
    return beside_best_peer(rates, f"{OURS}-tasks", max)


class ReadmeTests(SimpleTestCase):
    def setUp(self):
        blocks = page("README.md").section("Limits and performance").split("\n\n")
        (self.header, *self.comparisons), (_header, *self.rows) = (
            [line[2:-2].split(" | ") for line in block.splitlines() if line[:2] == "| "]
            for block in blocks
            if block.startswith("|")
        )

    def test_each_comparison_is_with_celerys_fastest_setup_for_the_same_aim(self):
        expected = [
            [
                comparison("orm", aim, "drain"),
                comparison("cpu", aim, "drain"),
                comparison("orm", aim, "repeats", "{:g}".format),
            ]
            for aim in AIMS
        ]
        self.assertEqual([cells for _options, *cells in self.comparisons], expected)

    def test_comparison_has_at_least_seven_rounds(self):
        for results in stored("realistic")["workloads"].values():
            self.assertGreaterEqual(len(results), 7)

    def test_each_result_is_a_stored_one(self):
        expected = [
            "{} ms {}, or {} ms with a concurrency limit {}".format(
                *server_time("ordinary"), *server_time("limits-4")
            ),
            "{} {}, on {} connections {}".format(
                *thousand_calls("seconds", median), *thousand_calls("connections", max)
            ),
            "{} on PostgreSQL {}, {} on MariaDB {}, {} on SQLite {}".format(
                *no_op_rate("postgresql"), *no_op_rate("mysql"), *no_op_rate("sqlite")
            ),
        ]
        self.assertEqual([result for _what, result in self.rows], expected)

    def test_version_is_the_one_that_was_measured(self):
        traffic, calls, no_ops = (what for what, _result in self.rows)
        labels = {
            "realistic": self.header[0],
            "ordinary": traffic,
            "limits-4": traffic,
            "slow-calls": calls,
            "published": no_ops,
        }
        for name, label in labels.items():
            with self.subTest(name):
                self.assertIn(stored(name)["packages"][OURS], label)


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
                *calls("slow-calls", "slow-queries", "short-jobs"),
            ],
            "benchmarks/results/slow-calls.md": calls(
                "slow-calls-200", "slow-calls-many", "slow-calls-processes"
            ),
            "benchmarks/results/ordinary.md": traffic(
                "ordinary-mysql", "ordinary-sqlite", "limits-10"
            ),
            "benchmarks/results/realistic.md": [computing],
        }
        for path, expected in pages.items():
            with self.subTest(path):
                blocks = (ROOT / path).read_text(encoding="utf-8").strip().split("\n\n")
                self.assertEqual([block for block in blocks if block.startswith("|")], expected)
