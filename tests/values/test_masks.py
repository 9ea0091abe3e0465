"""Masks: they hide secrets, which are restored when the payload is saved."""

import json

from django.test import SimpleTestCase

from django_nobroker import SerializationError
from django_nobroker.values.failures import clean
from django_nobroker.values.masks import (
    MASK,
    SECRET_KEYS,
    compared,
    hide,
    marked,
    mask,
    unmask,
    words_of,
)

PAYLOAD = {
    "to": "ann",
    "password": "hunter2",
    "options": [{"API-Key": 123456}, {"apiKey": {"id": "abcdef"}}],
    "author": "Bea",
}


class MaskTests(SimpleTestCase):
    def test_values_under_secret_keys_are_masked_whatever_they_are(self):
        self.assertEqual(
            mask(PAYLOAD, SECRET_KEYS),
            {
                "to": "ann",
                "password": f"{MASK} 1",
                "options": [{"API-Key": f"{MASK} 2"}, {"apiKey": f"{MASK} 3"}],
                "author": "Bea",
            },
        )

    def test_values_that_are_no_objects_have_no_secrets(self):
        for value in ("password", 1, None, ["token"], []):
            self.assertEqual(mask(value, SECRET_KEYS), value)


class UnmaskTests(SimpleTestCase):
    def test_what_is_saved_back_is_what_was_there(self):
        self.assertEqual(unmask(mask(PAYLOAD, SECRET_KEYS), PAYLOAD, SECRET_KEYS), PAYLOAD)

    def test_a_mask_stands_for_its_value_wherever_the_list_is_turned(self):
        edited = mask(PAYLOAD, SECRET_KEYS)
        edited["options"].reverse()
        restored = unmask(edited, PAYLOAD, SECRET_KEYS)
        self.assertEqual(restored["options"], PAYLOAD["options"][::-1])

    def test_a_secret_may_be_replaced_or_removed(self):
        edited = {**mask(PAYLOAD, SECRET_KEYS), "password": "new"}
        del edited["options"]
        self.assertEqual(
            unmask(edited, PAYLOAD, SECRET_KEYS),
            {"to": "ann", "password": "new", "author": "Bea"},
        )

    def test_no_mask_is_put_back_where_it_would_show_its_value(self):
        token = f"{MASK} 1"
        for edited in (
            token,
            {"to": token},
            {"to": [{"name": token}]},
            {"password": {"shown": token}},
            {"password": [token]},
            {"password": f"{MASK} 4"},
            {"password": f"{MASK} 0"},
        ):
            with self.subTest(edited=edited), self.assertRaises(SerializationError):
                unmask(edited, PAYLOAD, SECRET_KEYS)


class ChangeTests(SimpleTestCase):
    """An edit shows that a secret has changed, but not its value."""

    def test_of_what_was_typed_over_masks(self):
        typed = {"to": "bea", "password": f"{MASK} 1", "token": "new"}
        shown = {"to": "bea", "password": f"{MASK} 1", "token": "changed"}
        self.assertEqual(marked(typed, SECRET_KEYS, "changed"), shown)

    def test_of_values_that_are_known(self):
        edited = {"options": [{"api_key": 123456}], "password": "new", "author": "Bea"}
        shown = {"options": [{"api_key": f"{MASK} 2"}], "password": "changed", "author": "Bea"}
        self.assertEqual(compared(edited, PAYLOAD, SECRET_KEYS, "changed"), shown)


class HideTests(SimpleTestCase):
    def hidden(self, text, payload):
        return hide(text, words_of(json.dumps(payload), SECRET_KEYS))

    def test_errors_do_not_repeat_secrets(self):
        text = "ConnectionError: ann, hunter2 and 123456 were refused, with {'id': 'abcdef'}"
        self.assertEqual(
            self.hidden(text, PAYLOAD),
            f"ConnectionError: ann, {MASK} and {MASK} were refused, with {{'id': '{MASK}'}}",
        )

    def test_whichever_way_they_are_quoted(self):
        secret = {"token": 'can"ary \n é'}
        for told in (str(secret), json.dumps(secret), json.dumps(secret, ensure_ascii=False)):
            with self.subTest(told=told):
                self.assertNotIn("ary", self.hidden(told, secret))

    def test_words_too_short_to_be_secrets_stay(self):
        self.assertEqual(self.hidden("a cat at 3", {"token": "at", "cvv": 3}), "a cat at 3")

    def test_no_half_of_one_that_was_cut_in_two_is_left(self):
        key = "x" * 300
        told = clean(f"{'a' * 400}{key}{'b' * 400}", 900)
        self.assertIn("xxx\n…", told)
        found = self.hidden(told, {"private_key": key})
        self.assertNotIn("x", found)
        self.assertRegex(found, r"^a+\n… \d+ characters cut …\nb+$")

    def test_payloads_that_do_not_tell_their_secrets(self):
        many = json.dumps({"tokens": [f"token {number}" for number in range(2000)]})
        for payload, words in (("{not json", []), ("[" * 600 + "]" * 600, None), (many, None)):
            self.assertEqual(words_of(payload, SECRET_KEYS), words)
