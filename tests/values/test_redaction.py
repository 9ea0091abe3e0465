"""Errors lose their secrets and nothing else."""

import json
import random
from urllib.parse import quote_plus

from django.test import SimpleTestCase, override_settings, tag
from django.utils.functional import SimpleLazyObject

from django_nobroker.masking.masks import MASK, SECRET_KEYS, mask, unmask
from django_nobroker.masking.redaction import Redactor
from django_nobroker.values.failures import clean


def hidden(text, payload=None, **options):
    redactor = Redactor(SECRET_KEYS).learn(json.dumps(payload), SECRET_KEYS)
    return redactor.hide(text, **options).replace(MASK, "*")


class ReadableErrorTests(SimpleTestCase):
    def test_numbers_and_short_words_under_secret_keys_are_not_searched_for(self):
        payload = {
            "max_tokens": 4096,
            "token_expires_at": 1735689600,
            "token_type": "access",
            "tokenizer": "standard",
            "tokens": ["Database", "connection"],
            "password": "test",
            "signature_id": "12345678",
        }
        text = (
            "Database connection of user 140967 at 1735689600: "
            "max_tokens=4096 is nonstandard, no access to the test "
            "order 9123456789, {'max_tokens': 4096}"
        )
        self.assertEqual(hidden(text, payload), text)

    def test_prose_and_source_code_about_secrets_are_unchanged(self):
        for text in (
            "InvalidToken: Token is invalid or expired",
            "TokenError: request-0123456789abcdef failed",
            "{'password': ['This field is required.'], 'token': 'expired'}",
            'WWW-Authenticate: Bearer error="invalid_token", Bearer authorization_uri="x"',
            "Bearer authentication failed",
            "Missing fields: ['password', 'address_line_1']",
            "    login(user, password=password, token=self.oauth2_access_token)",
            '    get(f"https://{user}:{password}@example.org/?token={token}")',
            "404 for url: https://example.org:8443/@ann?max_tokens=4096",
        ):
            with self.subTest(text):
                self.assertEqual(hidden(text, {"password": "hunter2"}), text)

    def test_long_secret_does_not_erase_a_cut_error(self):
        text = clean("a" * 400 + "b" * 4000, 900)
        self.assertEqual(hidden(text, {"private_key": "x1" * 2000}, is_cut=True), text)


class SecretTests(SimpleTestCase):
    def test_repeated_secrets_are_masked(self):
        payload = {"password": "hunter2", "apiKey": {"id": "abcdefgh"}, "iban": 123456789012}
        text = "ann, hunter2, abcdefgh and 123456789012 were refused"
        self.assertEqual(hidden(text, payload), "ann, *, * and * were refused")

    def test_class_name_does_not_hide_the_name_of_a_secret(self):
        for text in (
            "AuthorizationError: api_key=*",
            "Traceback:\n    | shop.TokenError: password: '*' was refused",
            "InvalidToken: *",
        ):
            with self.subTest(text):
                self.assertEqual(hidden(text.replace("*", "k3Jx9Qm2Lp7Zr4Tv8")), text)

    def test_password_of_six_letters_is_masked_as_a_whole_word(self):
        self.assertEqual(
            hidden("ann/monkey, monkeypatch", {"password": "monkey"}), "ann/*, monkeypatch"
        )

    def test_escaped_secrets_are_masked(self):
        secret = {"token": 'can"ary \n é'}
        for text in (str(secret), json.dumps(secret), json.dumps(secret, ensure_ascii=False)):
            with self.subTest(text):
                self.assertNotIn("ary", hidden(text, secret))

    def test_short_secret_is_masked_after_its_name(self):
        payload = {"password": "abc", "cvv": "123", "order": "123"}
        self.assertEqual(
            hidden(repr(payload), payload), "{'password': '*', 'cvv': '*', 'order': '123'}"
        )

    def test_part_of_a_header_or_url_is_masked_on_its_own(self):
        for payload in (
            {"Authorization": "Bearer ab+cd/1234"},
            {"Cookie": "theme=dark; sid=ab+cd/1234"},
            {"url": "https://example.org/?token=ab%2Bcd%2F1234"},
            {"dsn": "postgres://ann:ab%2Bcd%2F1234@db"},
        ):
            with self.subTest(payload):
                self.assertEqual(hidden("dark key ab+cd/1234", payload), "dark key *")

    def test_credentials_that_are_not_in_the_payload_are_masked_by_their_place(self):
        for text in (
            "401 for url: https://example.org/v1?api_key=*&page=2",
            "Max retries exceeded with url: /v1?token=* (Caused by timeout)",
            "Cannot reach https://example.org/?token=*.",
            "Cannot connect to amqp://ann:*@broker:5672//",
            "Invalid header value b'Bearer *\\n'",
            "{'Authorization': 'Token *', 'X-Api-Key': '*'}",
            "[('Authorization', 'Token *'), (b'x-api-key', b'*')]",
            "Command '['backup', '--password', '*']' returned non-zero exit status 1.",
            "404 for url: /bot123456:*/sendMessage",
        ):
            with self.subTest(text):
                self.assertEqual(hidden(text.replace("*", "0123456789abcdefghij")), text)

    def test_secret_after_a_sentence_about_a_code_is_masked(self):
        self.assertEqual(hidden("Invalid PIN: password='hunter22'"), "Invalid PIN: password='*'")

    def test_short_password_in_a_dictionary_is_masked(self):
        self.assertEqual(hidden("{'password': 'hunter2'}"), "{'password': '*'}")

    def test_halves_of_a_secret_next_to_a_cut_are_masked(self):
        key = "".join(map(str, range(150)))
        text = hidden(clean(f"{'a' * 400}{key}{'b' * 400}", 900), {"private_key": key})
        self.assertRegex(text, r"^a{400}\*\n… \d+ characters cut …\n\*b{400}$")
        self.assertEqual(hidden(f"bad {key[:20]}", {"private_key": key}, is_cut=True), "bad *")

    @tag("lengthy")
    def test_any_string_survives_masking_and_restoring(self):
        parts = [*"?&#=:@/'\" ;,\\\n.", "token", "cookie", "Bearer ", "x://", "ab12cd34", "key"]
        generator = random.Random(1)
        for _ in range(3000):
            text = "".join(generator.choices(parts, k=generator.randint(2, 12)))
            self.assertEqual(unmask(mask(text, SECRET_KEYS), text, SECRET_KEYS), text)


class SettingsTests(SimpleTestCase):
    key = "made7Up2Lm9Xc4Vb8Nn1"

    def test_secrets_of_the_settings_are_masked(self):
        for name, setting, secret in [
            ("RATES_API_KEY", self.key, self.key),
            ("STRIPE_KEY", f"sk_live_{self.key}", f"sk_live_{self.key}"),
            ("SENDGRID_TOKEN", f"SG.{self.key}.abc", f"SG.{self.key}.abc"),
            ("SMTP_PASSWORD", "correct-horse-battery", "correct-horse-battery"),
            ("ERLANG_COOKIE", "SwordfishTango", "SwordfishTango"),
            ("FERNET_KEY", self.key.encode(), self.key),
            ("OLD_KEYS", ["", self.key], self.key),
            ("MAILING", {"providers": [{"api_key": self.key}]}, self.key),
            ("API_TOKENS", {"rates": self.key}, self.key),
            ("AWS_SECRET", f"/{self.key}+a=", quote_plus(f"/{self.key}+a=")),
        ]:
            with self.subTest(name), override_settings(**{name: setting}):
                self.assertEqual(hidden(f"503 for /v6/{secret}/latest"), "503 for /v6/*/latest")
                self.assertEqual(mask(f"/v6/{secret}/", SECRET_KEYS), f"/v6/{MASK} 1/")

    def test_harmless_settings_stay_readable(self):
        for name, value in {
            "RATES_TOKEN_URL": "https://rates.example.org/v6/2027",
            "TOKEN_PATH": "weather-of-the-day",
            "TOKEN_HOST": "authentication01.eu-west-1.example.org",
            "JWT_PRIVATE_KEY": "/etc/shop/jwt-2027.pem",
            "PASSWORD_HASHER": "django.contrib.auth.hashers.PBKDF2SHA1PasswordHasher",
            "STRIPE_PUBLISHABLE_KEY": f"pk_live_{self.key}",
            "BANNER_KEY": "homepage-2027-01-05",
            "DB_PASSWORD": "postgres",
            "JWT_AUTH_COOKIE": "access_token",
            "RELEASE": self.key,
        }.items():
            with self.subTest(name), override_settings(**{name: value}):
                self.assertEqual(hidden(f"Cannot use {value}"), f"Cannot use {value}")

    @override_settings(MAPS_KEY=key)
    def test_start_of_a_setting_is_not_confirmed_by_a_mask(self):
        self.assertEqual(hidden(self.key[:15], is_cut=True), self.key[:15])

    def test_lazy_and_circular_settings_do_no_harm(self):
        circle = {"api_key": self.key}
        circle["self"] = circle
        with override_settings(CIRCLE=circle, CLIENTS=[SimpleLazyObject(self.fail)]):
            self.assertEqual(hidden(self.key), "*")
