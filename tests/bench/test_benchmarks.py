"""The benchmarks' arithmetic, tables and chart, and what they say of themselves; no peer is run."""

import json
import re
import shlex
import socket
import sys
from contextlib import redirect_stderr
from importlib import import_module
from io import StringIO
from pathlib import Path
from unittest import SkipTest, mock
from xml.etree import ElementTree

from django.test import SimpleTestCase

from tests.support.processes import ROOT

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import contestants, items, realistic, summary
from benchmarks.harness import chart, measuring, rounds, servers
from tests import settings
from tests.docs.pages import Page

FOLDER = ROOT / "benchmarks"
OURS, PEER, OTHER = "django-nobroker@postgresql", "pgqueuer@postgresql", "Celery@redis"
PROGRAM = re.compile(r"python3 -m benchmarks\.(\w+)(.*)")


def result(drain, **others):
    return dict.fromkeys(rounds.MEASURES) | {"drain": drain, "manner": "1 <process>"} | others


REPORT = {
    "date": "2026-01-31",
    "machine": "a machine",
    "note": "A note.",
    "system": "Linux",
    "python": "3.13.0",
    "servers": {"postgresql": "PostgreSQL 15.4", "redis": "Redis 7.0"},
    "packages": dict.fromkeys(
        ("Django", "psycopg", "mysqlclient", "uvloop", "django-nobroker", "pgqueuer", "celery"),
        "1.2.3",
    ),
    "sizes": {"jobs": 20_000, "singles": 2_000, "latencies": 100},
    "rounds": [
        {OURS: result(100.0, p50=1.0), PEER: result(90.0, p50=2.0), OTHER: result(40.0)},
        {OURS: result(40.0, p50=1.0), PEER: result(10.0, p50=2.0), OTHER: {"error": "No\nRedis"}},
        {OURS: result(10.0, p50=4.0), PEER: result(20.0, p50=2.0), OTHER: result(20.0)},
    ],
}


class RoundsTests(SimpleTestCase):
    def test_figure_has_the_median_minimum_and_maximum(self):
        self.assertEqual(rounds.Figure.of([3.0, 9.0, 1.0]), rounds.Figure(3.0, 1.0, 9.0))
        self.assertEqual(rounds.Figure.of([None, 2.0]), rounds.Figure(2.0, 2.0, 2.0))
        self.assertIsNone(rounds.Figure.of([None]))

    def test_order_rotates_each_round(self):
        orders = [rounds.order("abc", number) for number in range(4)]
        self.assertEqual(["".join(one) for one in orders], ["abc", "bca", "cab", "abc"])
        self.assertEqual(rounds.order([], 3), [])

    def test_ratios_are_computed_within_each_round(self):
        # That of the medians, 20 and 40, would be 0.5.
        found = rounds.ratio(REPORT["rounds"], PEER, OURS, "drain")
        self.assertEqual(found, rounds.Figure(0.9, 0.25, 2.0))

    def test_round_with_a_failure_has_no_ratio(self):
        found = rounds.ratio(REPORT["rounds"], OTHER, OURS, "drain")
        self.assertEqual(found, rounds.Figure(1.2, 0.4, 2.0))
        self.assertIsNone(rounds.ratio(REPORT["rounds"], PEER, OURS, "enqueue"))
        self.assertEqual(rounds.errors(REPORT["rounds"]), {OTHER: "No\nRedis"})

    def test_numbers_have_three_significant_digits(self):
        written = [rounds.number(value) for value in (None, 0.126, 9.996, 12.34, 99.97, 45_678)]
        self.assertEqual(written, ["–", "0.13", "10.00", "12.3", "100.0", "45,700"])

    def test_percentiles_use_the_nearest_rank(self):
        values = list(range(1, 101))
        self.assertEqual(measuring.percentile(values[::-1], 0.95), 95)
        self.assertEqual(measuring.percentile([7], 0.95), 7)
        self.assertEqual(measuring.spread([0.001, 0.002, 0.005]), {"p50": 2.0, "p95": 5.0})


class SummaryTests(SimpleTestCase):
    def test_table_has_a_row_per_contestant(self):
        block = summary.markdown(REPORT, Path("some.json"))
        rows = [line for line in block.split("\n") if line.startswith("| ") and "1.2.3" in line]
        ours, peer, other = (line.split(" | ")[3:-1] for line in rows)
        self.assertEqual(ours, ["40.0 (10.0–100)", "1.00 (1.00–4.00)", "–"])
        self.assertEqual(peer, ["20.0 (10.0–90.0), × 0.90", "2.00 (2.00–2.00), × 2.00", "–"])
        self.assertEqual(other, ["30.0 (20.0–40.0), × 1.20", "–", "–"])

    def test_summary_marks_non_durable_and_failed_contestants(self):
        said = summary.markdown(REPORT, Path("some.json"))
        self.assertIn("## Redis 7.0, not durable", said)
        self.assertIn("(some.json). A note.\n", said)
        self.assertIn(f"Failed in at least one round: `{OTHER}`", said)
        self.assertTrue(summary.text(REPORT).endswith(f"{OTHER} failed:\nNo\nRedis"))

    def test_summary_compares_with_the_named_contestant(self):
        [ours] = [line for line in summary.text(REPORT, PEER).split("\n") if OURS in line]
        self.assertIn("40.0 (10.0–100), × 1.11", ours)

    def test_a_page_is_written_between_its_markers(self):
        page = f"before\n\n{summary.BEGIN}\nold\n{summary.END}\n\nafter\n"
        written = summary.rewritten(page, "new")
        self.assertEqual(summary.rewritten(written, "new"), written)
        self.assertEqual(written, f"before\n\n{summary.BEGIN}\n\nnew\n\n{summary.END}\n\nafter\n")
        with self.assertRaises(ValueError):
            summary.rewritten("no markers", "new")

    def test_published_page_and_chart_match_the_results(self):
        page = summary.PAGE.read_text()
        source = summary.RESULTS / "published.json"
        report = json.loads(source.read_text())
        block = summary.markdown(report, source.relative_to(summary.RESULTS))
        self.assertEqual(summary.rewritten(page, block), page)
        self.assertEqual(summary.picture(report), summary.CHART.read_text())


class ChartTests(SimpleTestCase):
    def setUp(self):
        self.drawn = summary.picture(REPORT)
        self.root = ElementTree.fromstring(self.drawn)

    def texts(self, kind):
        return [e.text for e in self.root.iter() if e.get("class") == kind]

    def test_chart_has_a_bar_per_figure_in_order(self):
        labels = [f"{name} (PostgreSQL)" for name in ("django-nobroker", "pgqueuer")]
        redis = "Celery (Redis, not durable)"
        # The third panel is of times: the shortest first. None was enqueued.
        self.assertEqual(self.texts("label"), [labels[0], redis, labels[1], *labels])
        self.assertEqual(self.texts("value"), ["40.0", "30.0", "20.0", "1.00", "2.00"])
        self.assertEqual(len(self.texts("ours")), 2)

    def test_bars_are_as_long_as_their_values_and_fit(self):
        rects = [e for e in self.root.iter() if e.tag.endswith("rect")]
        widths = [float(rect.get("width")) for rect in rects]
        self.assertAlmostEqual(widths[2] / widths[0], 0.5, places=2)
        longest = max(float(rect.get("x")) + float(rect.get("width")) for rect in rects)
        self.assertLessEqual(longest + 60, chart.WIDTH)

    def test_chart_is_self_contained_and_supports_dark_mode(self):
        self.assertNotRegex(self.drawn.replace('xmlns="http://www.w3.org/2000/svg"', ""), "https?:")
        self.assertNotRegex(self.drawn, "<script|@import|@font-face|url\\(")
        self.assertIn("prefers-color-scheme: dark", self.drawn)

    def test_labels_are_escaped(self):
        drawn = chart.draw([chart.Panel("a < b", [chart.Bar("c & d", 0.0, "<0>")])], "e > f")
        root = ElementTree.fromstring(drawn)
        self.assertLessEqual({"a < b", "c & d", "<0>", "e > f"}, {e.text for e in root.iter()})


class ContestantsTests(SimpleTestCase):
    def pins(self):
        lines = (FOLDER / "requirements.txt").read_text().split("\n")
        return [line for line in lines if line and not line.startswith("#")]

    def test_every_version_is_pinned(self):
        for line in self.pins():
            self.assertRegex(line, r"^[\w-]+(\[[\w,]+\])?==\d+(\.\d+)+((a|b|rc)\d+)?$")

    def test_every_other_contestant_is_pinned(self):
        pinned = {re.split(r"[\[=]", line)[0] for line in self.pins()}
        packages = {entry.package for entry in contestants.ENTRIES}
        self.assertEqual(packages - pinned, {"django-nobroker"})

    def test_every_contestant_has_a_file_and_every_file_a_contestant(self):
        about = {"__init__", "__main__", "contract", "tasks", "work"}
        files = {path.stem for path in (FOLDER / "contestants").glob("*.py")}
        modules = {entry.module for entry in contestants.ENTRIES}
        self.assertEqual(files - about, modules | {module for _, module in items.QUEUES.values()})

    def test_every_name_is_one_word_and_unique(self):
        names = [entry.name for entry in contestants.ENTRIES]
        self.assertEqual(len(set(names)), len(names))
        for name in names:
            self.assertRegex(name, r"^[\w-]+@(postgresql|mysql|sqlite|redis|rabbitmq)$")
            self.assertIn(summary.base_of(name), names)

    def test_only_contestants_on_brokers_are_not_durable(self):
        for entry in contestants.ENTRIES:
            self.assertEqual(entry.durable, entry.database not in servers.BROKERS)


class ServersTests(SimpleTestCase):
    def test_server_variables_match_those_of_the_tests(self):
        for kind, prefix in ((servers.POSTGRESQL, "POSTGRES"), (servers.MYSQL, "MYSQL")):
            keys = ("HOST", "PORT", "USER", "PASSWORD")
            given = {f"{prefix}_{key}": f"some {key}" for key in keys}
            with mock.patch.dict("os.environ", given):
                ours = servers.django_settings(kind, "name")
                theirs = getattr(settings, kind)()
            for key in keys:
                self.assertEqual(ours[key], f"some {key}")
                self.assertEqual(theirs[key], f"some {key}")

    def brokers_with_rabbitmq_at(self, server):
        host, port = server.getsockname()
        address = {"RABBITMQ_HOST": host, "RABBITMQ_PORT": str(port)}
        with mock.patch.dict("os.environ", address), redirect_stderr(StringIO()) as said:
            return {setup.broker for setup in realistic.chosen(["Celery"])}, said.getvalue()

    def test_rabbitmq_is_skipped_with_a_message_unless_it_answers(self):
        with socket.socket() as server:
            server.bind(("127.0.0.1", 0))
            brokers, said = self.brokers_with_rabbitmq_at(server)
            self.assertEqual(brokers, {servers.POSTGRESQL, servers.REDIS})
            self.assertIn("Skipping RabbitMQ", said)
            server.listen()
            self.assertEqual(
                self.brokers_with_rabbitmq_at(server), ({*brokers, servers.RABBITMQ}, "")
            )

    def test_sqlite_file_is_created_and_removed(self):
        with servers.fresh(servers.SQLITE) as name:
            self.assertEqual(servers.django_settings(servers.SQLITE, name)["NAME"], name)
            parent = (FOLDER / name).parent
            self.assertTrue(parent.is_dir())
        self.assertFalse(parent.exists())


class ReadmeTests(SimpleTestCase):
    def setUp(self):
        self.page = Page(FOLDER / "README.md")

    def test_every_command_line_parses(self):
        programs = set()
        for block in self.page.of("console"):
            for program, rest in PROGRAM.findall(block.text):
                programs.add(program)
                argv = [program, *shlex.split(rest)]
                with self.subTest(argv), mock.patch.object(sys, "argv", argv):
                    import_module(f"benchmarks.{program}").parse()
        has_main = {path.stem for path in FOLDER.glob("*.py") if "def main()" in path.read_text()}
        self.assertEqual(programs, has_main)

    def test_links_resolve(self):
        for link in self.page.links:
            self.assertTrue((FOLDER / link).exists(), link)
