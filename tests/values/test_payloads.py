"""Payloads: valid ones come back equal, others are refused."""

import json
import math
import sys
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from uuid import UUID

from django.contrib.auth.models import User
from django.http import QueryDict
from django.test import SimpleTestCase, tag
from django.utils.timezone import now
from django.utils.translation import gettext_lazy
from hypothesis import given

from django_nobroker import SerializationError
from django_nobroker.values import payloads
from tests.support.strategies import JSON, TEXT, is_paired


def nested(depth):
    value = 0
    for _ in range(depth):
        value = [value]
    return value


class RoundTripTests(SimpleTestCase):
    def assertComesBack(self, value):
        text = payloads.encode(value)
        self.assertTrue(text.isascii())
        back = payloads.decode(text)
        self.assertEqual(back, value)
        self.assertEqual(type(back), type(value))

    @given(JSON)
    @tag("exhaustive")
    def test_any_json_value_round_trips(self, value):
        self.assertComesBack(value)

    @tag("lengthy")
    @given(TEXT)
    def test_any_text_round_trips_or_is_refused(self, text):
        if is_paired(text):
            with self.assertRaises(SerializationError):
                payloads.encode(text)
        else:
            self.assertComesBack(text)

    def test_edge_case_values_round_trip(self):
        for value in (
            None,
            True,
            False,
            0,
            1.0,
            0.1,
            5e-324,
            sys.float_info.max,
            2**80,
            -(2**80),
            "",
            "\x00",
            "a\x00b",
            "\ud800",
            "\udfff tail",
            "\U0001f600",
            "é",
            "e\u0301",
            "\u2028",
            "\\u0000",
            {"\x00": "\x00"},
            {"": 0},
            [],
            {},
            [[]],
            "true",
            "null",
            " x ",
            '"',
            "'",
            "%s %(x)s",
        ):
            with self.subTest(value=value):
                self.assertComesBack(value)

    def test_negative_zero_keeps_its_sign(self):
        self.assertEqual(math.copysign(1, payloads.decode(payloads.encode(-0.0))), -1)

    def test_numbers_keep_their_type(self):
        back = payloads.decode(payloads.encode([1, 1.0, True]))
        self.assertEqual([type(item) for item in back], [int, float, bool])

    def test_key_order_is_kept(self):
        back = payloads.decode(payloads.encode({"b": 1, "a": 2, "c": 3}))
        self.assertEqual(list(back), ["b", "a", "c"])

    def test_dict_subclass_is_accepted(self):
        self.assertEqual(payloads.decode(payloads.encode(OrderedDict(a=1))), {"a": 1})


@dataclass
class Point:
    x: int


Pair = namedtuple("Pair", "a b")


class RefusalTests(SimpleTestCase):
    def assertRefused(self, value, *words):
        with self.assertRaises(SerializationError) as caught:
            payloads.encode(value)
        for word in words:
            self.assertIn(word, str(caught.exception))

    def test_values_that_json_would_change_are_refused(self):
        for value in (
            (1, 2),
            Pair(1, 2),
            {1},
            frozenset(),
            b"x",
            bytearray(b"x"),
            memoryview(b"x"),
            date(2026, 1, 1),
            now(),
            timedelta(1),
            Decimal(1),
            UUID(int=1),
            Point(1),
            object(),
            gettext_lazy("Monday"),
            1j,
            range(3),
            iter([]),
            len,
            RefusalTests,
            ValueError("x"),
            math.nan,
            math.inf,
            -math.inf,
        ):
            with self.subTest(value=value):
                self.assertRefused(value, "payload")
                self.assertRefused({"a": [0, value]}, "payload['a'][1]")

    def test_multi_value_dict_is_refused(self):
        self.assertRefused({"form": QueryDict("a=1&a=2")}, "payload['form']", "QueryDict", "dict()")

    def test_non_string_keys_are_refused(self):
        for key in (1, 1.5, None, True, (1,), b"x"):
            with self.subTest(key=key):
                self.assertRefused({"a": {key: 1}}, "payload['a']", repr(key), "with str()")

    def test_keys_that_would_collide_are_refused(self):
        self.assertRefused({1: "a", "1": "b"}, "key 1")

    def test_split_surrogate_pair_is_refused(self):
        self.assertRefused("\ud83d\ude00")

    def test_circular_reference_is_refused(self):
        value = []
        value.append(value)
        self.assertRefused(value)

    @tag("exhaustive")
    def test_nesting_over_the_limit_is_refused(self):
        self.assertEqual(payloads.decode(payloads.encode(nested(500))), nested(500))
        self.assertRefused(nested(501), "500")
        self.assertRefused(nested(100_000))

    def test_brackets_in_strings_do_not_nest(self):
        value = ["[" * 600 + '"\\' + "{" * 600]
        self.assertEqual(payloads.decode(payloads.encode(value)), value)

    @tag("exhaustive")
    def test_payload_over_the_size_limit_is_refused(self):
        longest = "x" * (payloads.MAX_BYTES - 2)
        self.assertEqual(len(payloads.encode(longest)), payloads.MAX_BYTES)
        self.assertRefused(longest + "x", "8,388,609", "8,388,608")

    def test_integer_too_long_to_print_is_refused(self):
        self.assertRefused([10**5000], "payload[0]")

    def test_long_values_are_not_repeated_in_the_message(self):
        with self.assertRaises(SerializationError) as caught:
            payloads.encode({"k" * 10_000: {1}})
        self.assertLess(len(str(caught.exception)), 500)

    def test_error_names_the_place_of_the_value(self):
        with self.assertRaisesMessage(SerializationError, "payloads[3]['a'] is a set"):
            payloads.encode({"a": {1}}, "payloads[3]")


class DecodeTests(SimpleTestCase):
    def test_invalid_json_is_refused(self):
        for text in (
            "",
            " ",
            "{",
            "[1,]",
            "nan",
            "NaN",
            "Infinity",
            "-Infinity",
            "[NaN]",
            "'x'",
            "\x00",
            "{}{}",
            "undefined",
            "\\xff",
            "[" * 100_000,
            "9" * 5000,
        ):
            with self.subTest(text=text[:20]), self.assertRaises(SerializationError):
                payloads.decode(text)

    def test_json_formatted_by_other_programs_is_decoded(self):
        for text in ('{"a" : 1}', " [1]\n", '"é"', '"\\ud83d\\ude00"', "1E5", "0"):
            with self.subTest(text=text):
                self.assertEqual(payloads.decode(text), json.loads(text))

    def test_time_of_day_is_refused(self):
        with self.assertRaisesMessage(SerializationError, "datetime"):
            payloads.encode(datetime(2026, 1, 1))  # noqa: DTZ001


class AdviceTests(SimpleTestCase):
    """The error says what to use instead."""

    def test_error_advises_by_the_type_of_the_value(self):
        @dataclass
        class Point:
            x: int = 0

        for value, advice in (
            (User(pk=5), "use its pk"),
            (User.objects.all(), "values_list"),
            (now(), "isoformat()"),
            (date(2030, 1, 1), "isoformat()"),
            (timedelta(1), "total_seconds()"),
            (Decimal("1.50"), "str()"),
            (UUID(int=5), "str()"),
            (gettext_lazy("yes"), "str()"),
            (b"x", "base64"),
            (Point(), "asdict()"),
            ({1}, "convert it to a list"),
            (math.nan, "use None"),
            (object(), "dictionaries"),
        ):
            for payload, place in ((value, "payload is"), ({"a": [value]}, "payload['a'][0] is")):
                with self.subTest(advice), self.assertRaises(SerializationError) as caught:
                    payloads.encode(payload)
                self.assertIn(place, str(caught.exception))
                self.assertIn(advice, str(caught.exception))
