from django.test import SimpleTestCase, tag
from hypothesis import example, given, settings
from hypothesis import strategies as st

from django_nobroker.ukue import codec
from django_nobroker.values import payloads


class CodecTests(SimpleTestCase):
    @tag("lengthy")
    @settings(derandomize=True, database=None, deadline=None)
    @given(st.binary() | st.text('[]{}" ,:1é\\\0').map(str.encode))
    @example(b'{"$base64": "AP8Q"}')
    @example(b'{"$base64": 1}')
    @example(b'"quoted"')
    @example(b"[NaN]")
    @example(b"[" * 9999 + b"]" * 9999)
    def test_any_bytes_round_trip(self, data):
        text = codec.from_bytes(data)
        payloads.decode(text)
        self.assertEqual(codec.to_bytes(text), data)

    def test_bytes_become_json_text_or_base64(self):
        for data, payload in [
            (b'{"to": 1}\n', {"to": 1}),
            (b"[1]", [1]),
            (b"[urgent] call", "[urgent] call"),
            (b"12345", "12345"),
            (b"", ""),
            (b"\x00\xff\x10", {"$base64": "AP8Q"}),
        ]:
            with self.subTest(data):
                self.assertEqual(payloads.decode(codec.from_bytes(data)), payload)

    def test_invalid_json_is_exported_unchanged(self):
        self.assertEqual(codec.to_bytes("{broken"), b"{broken")
