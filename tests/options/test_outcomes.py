"""What a handler may raise to choose the outcome of its own job."""

import math
from datetime import timedelta

from django.test import SimpleTestCase

from django_nobroker import QueueError, Reject, Retry, Snooze


class OutcomeTests(SimpleTestCase):
    def test_reason_is_the_exception_text(self):
        self.assertEqual(str(Reject("no such user")), "no such user")
        self.assertEqual(str(Retry("busy", delay=5)), "busy")
        self.assertTrue(str(Reject()) and str(Retry()))

    def test_timedeltas_are_converted_to_seconds(self):
        self.assertEqual(Snooze(timedelta(minutes=1)).seconds, 60)
        self.assertEqual(Retry(delay=timedelta(seconds=2)).delay, 2)
        self.assertIsNone(Retry().delay)

    def test_snooze_takes_any_time_and_counts_a_past_one_as_zero(self):
        self.assertEqual([Snooze(seconds).seconds for seconds in (-1, 0, 0.5, 1)], [0, 0, 0.5, 1])
        for seconds in (math.nan, math.inf, 10**12, None, "1"):
            with self.subTest(seconds=seconds), self.assertRaises(QueueError):
                Snooze(seconds)

    def test_invalid_retry_delay_is_refused(self):
        for delay in (math.nan, math.inf, 10**12, "1"):
            with self.subTest(delay=delay), self.assertRaises(QueueError):
                Retry(delay=delay)
