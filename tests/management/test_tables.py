"""Text tables."""

from django.test import SimpleTestCase

from django_nobroker.management.tables import layout

ROWS = [
    ["id", "task", "arguments", "key", "created at", "error"],
    ["1234567890", "shop.billing.tasks.charge", "x" * 150, "", "2020-01-02 03:04:05", "KeyError"],
]


class LayoutTests(SimpleTestCase):
    def test_long_cells_are_shortened_and_the_last_column_survives(self):
        for width in range(62, 200):
            line = layout(ROWS, width)[1]
            self.assertEqual(len(line), width)
            self.assertRegex(line, r"^1234567890  \S+charge  x+…  2020-01-02  KeyError$")

    def test_nothing_is_shortened_without_a_width(self):
        header, line = layout(ROWS)
        self.assertIn("key", header)
        self.assertNotIn("…", line)

    def test_ids_and_times_stay_whole_on_a_narrow_terminal(self):
        self.assertRegex(layout(ROWS, 5)[1], "1234567890.*2020-01-02 ")

    def test_wide_characters_take_two_cells(self):
        rows = [["name", "n"], ["日本語日本語", "1"]]
        self.assertEqual(layout(rows, 10), ["name     n", "日本語…  1"])
