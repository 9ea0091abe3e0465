"""Masks: they hide secrets, which are restored when the payload is saved."""

from urllib.parse import quote

from django.core import signing
from django.test import SimpleTestCase, tag

from django_nobroker import SerializationError
from django_nobroker.masking.masks import MASK, SECRET_KEYS, marked, mask, unmask

PAYLOAD = {
    "to": "ann",
    "password": "hunter2",
    "options": [{"API-Key": 123456}, {"apiKey": {"id": "abcdef"}}],
    "author": "Bea",
}


class MaskTests(SimpleTestCase):
    def test_values_of_any_type_under_secret_keys_are_masked(self):
        self.assertEqual(
            mask(PAYLOAD, SECRET_KEYS),
            {
                "to": "ann",
                "password": f"{MASK} 1",
                "options": [{"API-Key": f"{MASK} 2"}, {"apiKey": f"{MASK} 3"}],
                "author": "Bea",
            },
        )

    def test_scalars_and_plain_lists_have_no_secrets(self):
        for value in ("password", 1, None, ["token"], []):
            self.assertEqual(mask(value, SECRET_KEYS), value)


class NameTests(SimpleTestCase):
    secret = """
        signing_key hmac_key encryption_key license_key ssh_key master_key session_key otp otp_code
        verification_code recovery_codes pin ssn cvc auth_header webhookSigningKey X-Auth-Key
        SSHKey card_pin pin_code cvc2 two_factor_code fernet_keys signing_key_b64 card[cvc]
    """
    harmless = """
        cache_key sort_key idempotency_key s3_key primary_key public_key key country_code pins
        status_code footprint classname pinned shipping spin preset_code bypass_code pincode
        signing_key_id ssh_key_name webmaster_key otp_length author_key lessn
    """

    def test_usual_names_of_keys_and_codes_are_masked_in_every_place(self):
        for name in self.secret.split():
            with self.subTest(name):
                self.assertEqual(mask({name: 4711}, SECRET_KEYS), {name: f"{MASK} 1"})
                texts = [f"/?{name}=4711"]
                if "[" not in name:
                    texts += [f"a=1 {name}=4711", [f"--{name}", "4711"], [[name, "4711"]]]
                self.assertNotIn("4711", str(mask(texts, SECRET_KEYS)))

    def test_similar_names_stay_readable(self):
        for name in self.harmless.split():
            value = {name: 4711, "text": f"a=1 {name}=4711"}
            self.assertEqual(mask(value, SECRET_KEYS), value)

    def test_options_stay_readable(self):
        options = {"pin": True, "require_otp": False}
        self.assertEqual(mask(options, SECRET_KEYS), options)


class SignedLinkTests(SimpleTestCase):
    @tag("lengthy")
    def test_signatures_are_masked_and_restored(self):
        for number in range(200):
            signed = signing.dumps(number)
            for token, length in [
                (signed, 43),
                (quote(signed), 43),
                (quote(quote(signed)), 43),
                (signing.Signer().sign(number), 43),
                (signing.TimestampSigner(sep="/").sign(number), 43),
                (signing.Signer(algorithm="sha512").sign(number), 86),
                (f"eyJhbGciOiJIUzI1NiJ9.eyJ1c2VyIjo3fQ.{signed[-43:]}", 43),
                (f"%2FeyJhbGciOiJkaXIifQ..{'a' * 16}.{'b' * 60}.{signed[-22:]}", 100),
            ]:
                for end in ("/", ". Bye", ""):
                    text = f"Go to https://example.org/confirm/{token}{end}"
                    masked = mask(text, SECRET_KEYS)
                    self.assertEqual(masked, text.replace(token[-length:], f"{MASK} 1"))
                    self.assertEqual(unmask(masked, text, SECRET_KEYS), text)

    def test_hashes_and_slugs_stay_readable(self):
        texts = [
            "SHA256:uNiVztksCsDhcc0u9e8BujQXVUpKZIDTMczCvj3tD2s",
            "sha256:" + "ab12" * 16,
            "article:How-To-Write-A-Long-Title-In-Forty-Three-Ls",
            "https://example.org/?state=eyJwYWdlIjoyLCJzb3J0IjoibmFtZSJ9.json",
        ]
        self.assertEqual(mask(texts, SECRET_KEYS), texts)


class UnmaskTests(SimpleTestCase):
    def test_unmask_reverses_mask(self):
        self.assertEqual(unmask(mask(PAYLOAD, SECRET_KEYS), PAYLOAD, SECRET_KEYS), PAYLOAD)

    def test_masks_are_restored_in_a_reordered_list(self):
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

    def test_mask_outside_a_secret_key_is_refused(self):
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


class TokenCountTests(SimpleTestCase):
    def test_numbers_of_tokens_are_shown(self):
        usage = {"max_tokens": 500, "usage": {"promptTokens": 0}, "tokens": 7}
        self.assertEqual(mask(usage, SECRET_KEYS), usage)

    def test_other_values_and_keys_stay_masked(self):
        for key, value in [
            ("access_tokens", "abc"),
            ("backup_tokens", [402817]),
            ("secret_tokens", 730154),
            ("token", 730154),
            ("tokens_key", 730154),
        ]:
            self.assertEqual(mask({key: value}, SECRET_KEYS), {key: f"{MASK} 1"})

    def test_project_can_list_a_count_as_secret(self):
        self.assertEqual(mask({"tokens": 5}, ("token", "tokens")), {"tokens": f"{MASK} 1"})


class ChangeTests(SimpleTestCase):
    """An edit shows that a secret has changed, but not its value."""

    def test_marked_hides_newly_typed_secrets(self):
        typed = {"to": "bea", "password": f"{MASK} 1", "token": "new"}
        shown = {"to": "bea", "password": f"{MASK} 1", "token": "changed"}
        self.assertEqual(marked(typed, SECRET_KEYS, "changed"), shown)


# Values with the secret "S3cr3tValue" somewhere other than under a secret key.
EMBEDDED = [
    "https://api.example/v1?page=2&access_token=S3cr3tValue&sort=name",
    "https://app.example/callback#id_token=S3cr3tValue",
    "https://s3.example/file?X-Amz-Signature=S3cr3tValue",
    "/login?next=/report?user[password]=S3cr3tValue",
    '<a href="/reset?user=1&amp;token=S3cr3tValue">',
    "postgres://ann:S3cr3tValue@db.example/shop",
    "redis://:S3cr3tValue@localhost:6379/0",
    "amqp://ann@example.org:S3cr3tValue@broker",
    "host=db.example password=S3cr3tValue dbname=shop",
    "Server=db;Uid=ann;Pwd=S3cr3tValue;",
    "grant_type=password&client_secret=S3cr3tValue",
    "Bearer S3cr3tValue",
    "curl -H 'Authorization: Basic S3cr3tValue' https://api.example",
    "Accept: */*\r\nX-Api-Key: S3cr3tValue\r\n",
    '{"user": "ann", "password": "S3cr3tValue"}',
    "--password=S3cr3tValue",
    "https://sso.example/?next=%2Freport%3Ftoken%3DS3cr3tValue%26page%3D2",
    ["Accept", "*/*", "Authorization", "S3cr3tValue"],
    ["backup", "--no-password", "db", "--max-tokens", "5", "--api-key", "S3cr3tValue"],
    [["Accept", "*/*"], ["Authorization", "S3cr3tValue"]],
    [{"name": "X-Api-Key", "value": "S3cr3tValue"}],
    [{"Key": "DB_PASSWORD", "Value": "S3cr3tValue"}],
]
HASH = "3f2a9c1d5e7b48a0b6c4d2e1f0a9b8c7"
LONG = {
    f"Open https://a.example/reset/MQ/dk3x9a-{HASH}/.": "Open https://a.example/reset/MQ/dk3x9a-*/.",
    f"/accounts/password/reset/key/1-dkaxza-{HASH}": "/accounts/password/reset/key/1-dkaxza-*",
    f"/reset?u=MQ&t=dk3x9a-{HASH}&lang=en": "/reset?u=MQ&t=dk3x9a-*&lang=en",
    f"/click?to=%2FMQ%2Fdk3x9a-{HASH}%2F": "/click?to=%2FMQ%2Fdk3x9a-*%2F",
    "postgres://ann:p@ss#w+rd@db": "postgres://ann:*@db",
    "sqs://KEYID:ab/cd+ef@queue": "sqs://KEYID:*@queue",
    "https://abc_0123456789abcdefghij@example.org/": "https://*@example.org/",
    "https://a.example/?APPID=0123456789abcdef&q=1": "https://a.example/?APPID=*&q=1",
    "https://a.example/?app_key=k3y&q=1": "https://a.example/?app_key=*&q=1",
    "https://a.example/?authKey=0a-1b:fx&q=1": "https://a.example/?authKey=*&q=1",
    "https://a.example/?license_key=AB-12&q=1": "https://a.example/?license_key=*&q=1",
    "https://a.example/?subscription-key=k3y&q=1": "https://a.example/?subscription-key=*&q=1",
    "https://maps.example/?key=0123456789abcdef": "https://maps.example/?key=*",
    "https://chat.example/services/T01/B02/0123456789abcdefghij": (
        "https://chat.example/services/T01/B02/*"
    ),
    "BEARER my-very-secret-token": "BEARER *",
    "Cookie: theme=dark; sid=abc\nAccept: x": "Cookie: *\nAccept: x",
    "password='two words' user=ann": "password='*' user=ann",
}


class EmbeddedSecretTests(SimpleTestCase):
    def test_only_the_secret_is_masked(self):
        for value in EMBEDDED:
            with self.subTest(value):
                shown = repr(mask({"data": value}, SECRET_KEYS)["data"])
                self.assertEqual(shown, repr(value).replace("S3cr3tValue", f"{MASK} 1"))

    def test_unchanged_masks_are_restored(self):
        payload = {"data": [*EMBEDDED, *LONG]}
        self.assertEqual(unmask(mask(payload, SECRET_KEYS), payload, SECRET_KEYS), payload)

    def test_unusual_credentials_are_masked_whole(self):
        for text, shown in LONG.items():
            with self.subTest(text):
                self.assertEqual(mask(text, SECRET_KEYS), shown.replace("*", f"{MASK} 1"))

    def test_values_without_secrets_are_unchanged(self):
        for value in (
            f"/tmp/export-{HASH}",
            "http://localhost:8000/@ann",
            "http://[::1]:8000/ann@example.org",
            "ssh://git@example.org/shop.git",
            "https://example.org/?appid=440&sort_key=0123456789abcdef",
            "https://example.org/?code=DE&key=name&max_tokens=4096&token=",
            "https://example.org/?token={token}",
            f"https://example.org/export-{HASH}.csv",
            f"s3://shop/report-{HASH}",
            f"device-{HASH}",
            "Bearer authentication is required.",
            "Forgot your password: click here.",
            {"fields": ["password", "email"]},
            {"args": ["reset_password", 42]},
            {"name": "Reset your password", "value": 3},
        ):
            with self.subTest(value):
                self.assertEqual(mask(value, SECRET_KEYS), value)

    def test_url_can_be_edited_around_its_mask(self):
        edited = f"https://example.org/v2?token={MASK} 1&page=2"
        restored = unmask(edited, "https://example.org/v1?token=abc", SECRET_KEYS)
        self.assertEqual(restored, "https://example.org/v2?token=abc&page=2")

    def test_mask_moved_to_a_visible_place_is_refused(self):
        original = {"url": "/?token=abc", "password": "two words", "cookies": {"id": "abc"}}
        for text in ("/?page=* 1", "/?token=* 2", "/?token=* 3", "/?token=* 4", "see * 1"):
            with self.subTest(text), self.assertRaises(SerializationError):
                unmask({"url": text.replace("*", MASK)}, original, SECRET_KEYS)
