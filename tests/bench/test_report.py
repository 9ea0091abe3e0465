"""The report: a table that people can read, and a document that says the same to programs."""

import json
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker.management.bench import report
from django_nobroker.management.bench.plan import QUICK
from django_nobroker.management.bench.report import Progress
from django_nobroker.management.bench.rounds import Results

ABOUT = {
    "versions": {
        "django_nobroker": "0.1.0",
        "django": "6.1",
        "python": "3.13.0",
        "driver": "psycopg 3.2",
        "server": "PostgreSQL 15.1",
    },
    "warnings": ["nobroker.W004: synchronous_commit is off."],
}
KILLED = {"jobs": 600, "kills": 3, "done": 600, "lost": 0, "twice": 12, "runs": 615, "seconds": 4.5}


def results():
    """Return two rounds of drains, one of two other measurements."""
    return Results(
        rounds={
            "drain": [
                {"bare": {"rate": 61_234.5}, "plain": {"rate": 30_000.4}},
                {"bare": {"rate": 40_000.0}, "plain": {"rate": 24_000.0}},
            ],
            "latency": [{"ours": {"p50": 1.234, "p95": 12.34}, "bare": {"p50": 0.0, "p95": 0.5}}],
            "kill": [{"kill": KILLED}],
        },
        about=ABOUT,
    )


class TableTests(SimpleTestCase):
    def lines(self):
        return report.table(results(), QUICK).split("\n")

    def line(self, start):
        [found] = [line for line in self.lines() if line.startswith(start)]
        return found

    def says(self, start, words):
        self.assertEqual(" ".join(self.line(start).split()), words)

    def test_header_names_the_versions_and_hardware(self):
        self.assertRegex(
            self.lines()[0],
            r"^django-nobroker 0\.1\.0 on PostgreSQL 15\.1, Django 6\.1, psycopg 3\.2, "
            r"Python 3\.13\.0, \d+ cores$",
        )

    def test_a_line_has_medians_and_the_spread_of_the_ratio(self):
        self.says(
            "drain, plain",
            "drain, plain handler 27,000 50,617 jobs/s 0.54 0.49 to 0.60 bare SQL, 1,000 at a time",
        )

    def test_a_single_round_has_no_spread(self):
        self.says(
            "commit to start, p95", "commit to start, p95 12.3 0.50 ms 24.68 bare SQL, busy poll"
        )

    def test_zero_baseline_has_no_ratio(self):
        self.says("commit to start, p50", "commit to start, p50 1.23 0.00 ms bare SQL, busy poll")

    def test_table_has_the_slowest_round(self):
        self.assertIn("0.89", self.line("drain, slowest round"))

    def test_columns_are_aligned(self):
        header, *rows = self.lines()[2:7]
        for name in ("unit", "compared with"):
            for row in rows:
                with self.subTest(column=name, row=row):
                    place = header.index(name)
                    self.assertEqual(row[place - 1], " ")
                    self.assertNotEqual(row[place], " ")

    def test_kills_and_warnings_are_described(self):
        self.line("kill -9, 600 jobs, 3 workers killed: 600 done, 0 lost, 12 run more than once")
        self.line("Note: nobroker.W004: synchronous_commit is off.")

    def test_skipped_tasks_are_mentioned(self):
        self.assertNotIn("@task", "".join(self.lines()[2:8]))
        with mock.patch.object(report, "SUPPORTED", False):
            self.line("Skipped @task")

    def test_skipped_task_enqueues_are_mentioned(self):
        found = Results(rounds={"enqueue": [{}]}, about=ABOUT)
        with mock.patch.object(report, "SUPPORTED", False):
            self.assertIn(
                "Skipped @task, which requires django-tasks 0.12 or later on Django 5.2.",
                report.notes(found),
            )


class NumberTests(SimpleTestCase):
    def test_numbers_have_three_significant_digits(self):
        for value, told in (
            (1234567.8, "1,234,568"),
            (123.4, "123"),
            (12.34, "12.3"),
            (1.234, "1.23"),
            (0.0, "0.00"),
        ):
            self.assertEqual(report.number(value), told)


class DocumentTests(SimpleTestCase):
    def test_document_holds_every_round_and_the_summary(self):
        told = json.loads(json.dumps(report.document(results(), QUICK, {"quick": True})))
        self.assertEqual(told["format"], 1)
        self.assertEqual(told["rounds"], results().rounds)
        self.assertEqual(told["versions"], ABOUT["versions"])
        self.assertEqual(told["options"]["sizes"]["jobs"], QUICK.jobs)
        self.assertGreater(told["machine"]["cores"], 0)
        first = told["summary"][0]
        self.assertEqual(first["what"], "drain, plain handler")
        self.assertEqual(first["ratio"], {"median": 0.545, "min": 0.49, "max": 0.6})
        self.assertIsNone(told["summary"][1]["ratio"])


class ProgressTests(SimpleTestCase):
    def said(self, *, is_terminal):
        said = []
        progress = Progress(said.append, is_terminal=is_terminal)
        progress.tell(1, 2, "enqueue")
        progress.tell(2, 2, "drain")
        progress.end()
        return said

    def test_progress_prints_lines_without_a_terminal(self):
        self.assertEqual(self.said(is_terminal=False), ["1/2 enqueue\n", "2/2 drain\n"])

    def test_progress_bar_is_erased_at_the_end(self):
        first, second, last = self.said(is_terminal=True)
        self.assertIn("[........................] 1/2 enqueue", first)
        self.assertIn("[############............] 2/2 drain", second)
        self.assertEqual(last, "\r\x1b[K")
