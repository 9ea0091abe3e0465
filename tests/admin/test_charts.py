"""Charts: the numbers that they show, and that what they are called is escaped."""

import re
from datetime import UTC, datetime, timedelta
from xml.etree import ElementTree

from django.test import SimpleTestCase
from django.utils import timezone

from django_nobroker.admin.display import charts

EVIL = "</title><script>alert(1)</script>\"'&"


def axis(first, count, minutes=1):
    start = timezone.make_aware(datetime.fromisoformat(f"2026-01-01 {first}"))
    starts = [start + timedelta(minutes=minutes * step) for step in range(count)]
    return charts.TimeAxis(starts, [f"{start:%H:%M}" for start in starts])


class SparklineTests(SimpleTestCase):
    def heights(self, values):
        path = ElementTree.fromstring(charts.sparkline(values, "x")).find("path").get("d")
        return [float(height) for height in re.findall(r"v-([\d.]+)", path)]

    def test_bars_are_scaled_to_the_highest_value(self):
        self.assertEqual(self.heights([10, 5, 0, 20]), [10, 5, 20])

    def test_smallest_value_is_still_visible(self):
        self.assertEqual(self.heights([1, 1_000_000]), [1, 20])

    def test_empty_series_draws_no_bars(self):
        for values in ([], [0, 0]):
            self.assertEqual(self.heights(values), [])

    def test_label_is_escaped(self):
        drawn = charts.sparkline([1], EVIL)
        self.assertNotIn("<script", drawn)
        self.assertEqual(ElementTree.fromstring(drawn).find("title").text, EVIL)


class ChartTests(SimpleTestCase):
    def drawn(self, make, *rows):
        series = [charts.Series(f"{EVIL}{number}", "done", row) for number, row in enumerate(rows)]
        chart = make(EVIL, axis("12:00", len(rows[0])), series)
        return chart, ElementTree.fromstring(chart.drawing)

    def paths(self, drawing):
        return [path.get("d") for path in drawing.iter("path")]

    def test_bars_are_stacked(self):
        chart, drawing = self.drawn(charts.bars, [10, 0, 40], [5, 5, 10])
        self.assertEqual(chart.levels[0], "50")
        below, above = self.paths(drawing)
        self.assertEqual(below, "M0 100.0v-20.0h9V100.0zM20 100.0v-80.0h9V100.0z")
        self.assertEqual(
            above, "M0 80.0v-10.0h9V80.0zM10 100.0v-10.0h9V100.0zM20 20.0v-20.0h9V20.0z"
        )

    def test_line_has_gaps_for_missing_values(self):
        chart, drawing = self.drawn(charts.steps, [0.5, None, 1.0, 2.0])
        self.assertEqual(chart.levels[0], "2 s")
        self.assertEqual(self.paths(drawing), ["M0 75.0h10 M20 50.0h10 V0.0h10"])

    def test_outlier_is_cut_off_and_named(self):
        chart, drawing = self.drawn(charts.steps, [1, 7200, 3])
        self.assertEqual((chart.levels[0], chart.note), ("5 s", "A peak of 2 h 0 min is cut off."))
        self.assertEqual(self.paths(drawing), ["M0 80.0h10 V0.0h10 V40.0h10"])

    def test_slow_period_is_drawn_in_full(self):
        chart, _ = self.drawn(charts.steps, [1] * 45 + [20] * 3)
        self.assertEqual(chart.levels[0], "20 s")

    def test_each_step_has_a_tooltip_with_its_values(self):
        _, drawing = self.drawn(charts.bars, [1000, 2])
        told = [title.text for title in drawing.findall("rect/title")]
        self.assertEqual(told, [f"12:00: {EVIL}0 1,000", f"12:01: {EVIL}0 2"])

    def test_series_names_are_escaped(self):
        chart, _ = self.drawn(charts.steps, [1])
        self.assertNotIn("<script", chart.drawing)

    def test_all_zero_chart_still_has_an_axis(self):
        for make in (charts.bars, charts.steps):
            chart, drawing = self.drawn(make, [0, 0])
            self.assertEqual(len(chart.ticks), 2)
            self.assertTrue(drawing.findall("rect"))

    def test_axis_maximum_is_a_round_number(self):
        for value, top in ((0, "1"), (1, "1"), (3, "5"), (7, "10"), (1001, "2,000")):
            chart, _ = self.drawn(charts.bars, [value])
            self.assertEqual(chart.levels[0], top)

    def test_levels_are_whole_jobs_and_round_times(self):
        for make, value, levels in (
            (charts.bars, 1, ["1", "0"]),
            (charts.bars, 4, ["5", "4", "3", "2", "1", "0"]),
            (charts.steps, 0.0003, ["2 ms", "1 ms", "0"]),
            (charts.steps, 0.9, ["1 s", "500 ms", "0"]),
            (charts.steps, 90, ["2 min 0 s", "1 min 0 s", "0"]),
        ):
            self.assertEqual(self.drawn(make, [value])[0].levels, levels)

    def test_ticks_stand_at_round_times_or_days(self):
        minutes, days = axis("12:07", 50), axis("00:30", 48, minutes=180)
        self.assertEqual(
            charts.bars("", minutes, []).ticks[:2], [("6.0%", "12:10"), ("26.0%", "12:20")]
        )
        self.assertEqual(charts.bars("", days, []).ticks[3], ("50.0%", "Jan\N{NO-BREAK SPACE}4"))

    def test_week_is_labelled_by_its_days_in_any_time_zone(self):
        # Berlin's clocks change on October 25.
        first = datetime(2026, 10, 19, 15, tzinfo=UTC)
        starts = [first + timedelta(hours=3 * step) for step in range(56)]
        week = charts.TimeAxis(starts, list(map(str, starts)))
        for zone in ("Europe/Berlin", "Asia/Kolkata"):
            with self.subTest(zone), timezone.override(zone):
                labels = [text.split() for _, text in charts.bars("", week, []).ticks]
                self.assertEqual(labels, [["Oct", day] for day in ("20", "22", "24", "26")])
