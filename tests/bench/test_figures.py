"""The arithmetic of a report: ratios within a round, then their middle and their ends."""

from django.test import SimpleTestCase

from django_nobroker.management.bench.report import Line, Spread, figure, slowest

LINE = Line("drain", "drain", "bare SQL", "jobs/s", "ours.rate", "bare.rate")


def found(ours, bare):
    return {"ours": {"rate": ours}, "bare": {"rate": bare}}


class SpreadTests(SimpleTestCase):
    def test_spread_has_the_median_minimum_and_maximum(self):
        self.assertEqual(Spread.of([3.0, 1.0, 8.0]), Spread(3.0, 1.0, 8.0))
        self.assertEqual(Spread.of([2.0]), Spread(2.0, 2.0, 2.0))


class LineTests(SimpleTestCase):
    def test_ratios_are_computed_within_each_round(self):
        # The machine was slow in the second: the ratio of the medians would be 0.5.
        compared = LINE.compared([found(90, 100), found(8, 10), found(50, 200)])
        self.assertEqual(compared.ratio, Spread(0.8, 0.25, 0.9))
        self.assertEqual(compared.ours, Spread(50, 8, 90))
        self.assertEqual(compared.beside, Spread(100, 10, 200))
        self.assertEqual(compared.rounds, 3)

    def test_missing_measurements_are_not_compared(self):
        self.assertIsNone(LINE.compared([]))
        self.assertIsNone(LINE.compared([{"ours": {"rate": 1}}]))
        self.assertEqual(LINE.compared([{"bare": {"rate": 1}}, found(1, 2)]).rounds, 1)

    def test_nothing_is_divided_by_zero(self):
        self.assertIsNone(LINE.compared([found(5, 0)]).ratio)
        self.assertEqual(LINE.compared([found(5, 0), found(5, 10)]).ratio.median, 0.5)

    def test_figure_is_found_by_its_path(self):
        self.assertEqual(figure(found(5, 7), "bare.rate"), 7)
        self.assertIsNone(figure(found(5, 7), "bare.p50"))
        self.assertIsNone(figure(found(5, 7), "other.rate"))


class SlowestTests(SimpleTestCase):
    def test_slowest_round_is_compared_with_the_median(self):
        compared = slowest(LINE, [found(100, 1), found(40, 1), found(80, 1)])
        self.assertEqual((compared.ours.median, compared.beside.median), (40, 80))
        self.assertEqual(compared.ratio.median, 0.5)

    def test_single_round_has_no_slowest(self):
        self.assertIsNone(slowest(LINE, [found(100, 1)]))
