"""Numbers, durations and instants as people read them."""

from datetime import UTC, datetime, timedelta

from django.test import SimpleTestCase, override_settings
from django.utils import timezone, translation

from django_nobroker.reports import formatting


class FigureTests(SimpleTestCase):
    def test_durations_use_their_two_largest_units(self):
        for seconds, expected in (
            (None, "–"),
            (0, "0 s"),
            (0.0004, "<1 ms"),
            (0.0019, "1.9 ms"),
            (0.0123, "12 ms"),
            (2, "2 s"),
            (2.34, "2.3 s"),
            (59, "59 s"),
            (61, "1 min 1 s"),
            (3600 * 5 + 60, "5 h 1 min"),
            (86400 * 400, "400 d 0 h"),
        ):
            self.assertEqual(formatting.duration(seconds), expected)

    def test_relative_times_are_rounded_and_omit_an_empty_unit(self):
        now = datetime(2026, 3, 1, tzinfo=UTC)
        for seconds, expected in (
            (-59, "59 s ago"),
            (-890, "15 min ago"),
            (-3590, "1 h ago"),
            (5400, "in 1 h 30 min"),
            (86390, "in 1 d"),
            (7 * 86400 - 5, "in 7 d"),
            (-30 * 3600, "1 d 6 h ago"),
        ):
            self.assertEqual(
                formatting.Moment(now + timedelta(seconds=seconds), now).away, expected
            )

    def test_percentage_does_not_round_away_a_rare_outcome(self):
        shown = [formatting.percent(share) for share in (None, 0, 1e-5, 2 / 3, 0.99999, 1)]
        self.assertEqual(shown, ["–", "0%", "<0.1%", "66.7%", ">99.9%", "100%"])

    def test_numbers_follow_the_active_language(self):
        self.assertEqual(formatting.number(1234567, or_more=True), "1,234,567+")
        with translation.override("de"):
            self.assertEqual(formatting.number(1234.5, 1), "1.234,5")

    def test_small_rates_keep_one_decimal(self):
        self.assertEqual([formatting.rate(each) for each in (0, 0.4, 12.3)], ["0", "0.4", "12"])

    def test_times_follow_the_active_time_zone(self):
        noon = datetime(2026, 3, 1, 12, 0, 5, tzinfo=UTC)
        for use_tz in (True, False):
            with override_settings(USE_TZ=use_tz), timezone.override("Asia/Kolkata"):
                self.assertEqual(formatting.clock(noon), "17:30")
                self.assertEqual(formatting.instant(noon), "March 1, 2026, 17:30:05 IST")
