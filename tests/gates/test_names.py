"""The stored names of keys never change.

Jobs that wait during a deploy keep their names. If a new release named the same key differently, a
unique job could run twice, and a limit could be exceeded. Names hash the values that the masks
recognize, so before you extend the masks, leave the new rule out for `NamingKeys`.
"""

import hashlib
import json

from django.test import SimpleTestCase, override_settings, tag

from django_nobroker.transitions.gates.keys import Keys

VALUE = "8b2d55e34f9a77c1d0e6"
URL = "https://api.example.com/v1"
# Names that are masked, and others that a later release might want to mask.
NAMES = """
    access_key access_token account account_number address api_key apikey app_id app_key appid
    application_key auth auth_key author authorization basicAuth bearer bic cache_key card
    card_number cert client_id client_secret code cookie credential csrf cvc cvv db_pass dsn
    email hash hmac iban id jwt key licence_key license_key login nonce otp pan pass passcode
    passphrase passwd password phone pin private_key pwd refresh salt sas secret seed session
    session_id session_key sid sig signature sort_key ssn state subscription_key tax_id ticket
    token totp url user user_key webhook x-api-key
"""
MORE_NAMES = """
    AuthHeader card_pin cardPin consumer_key encryption_key hmac_key master_key mfa_code otp_code
    recovery_codes signing_key ssh_key tax_number verification_code webhookSigningKey
"""
SIGNATURE = "r5Zk3VbQx0aLm7TnYc1Hd9PsWe2Ju4Gf6Ri8Ko-Nq_A"
TOKENS = [
    f"{URL}/confirm/Nw:1vQx2a:{SIGNATURE}/",
    f"{URL}?next=Nw%3A{SIGNATURE}",
    f"eyJhbGciOiJIUzI1NiJ9.eyJ1c2VyIjo3fQ.{SIGNATURE}",
    f"{URL}/{VALUE}/latest",
    f"pin: password={VALUE}",
]


def name_of(key, payload, kind="ordered"):
    return Keys({"task": "", "queue": "default"}).gate(kind, key, json.dumps(payload))


def places(name):
    """Return the names of the keys for a value called `name`, wherever it may appear."""
    field = name.replace("-", "_")
    values = [
        f"{URL}?{name}={VALUE}",
        f"{URL}?{name}=7",
        f"{URL}?next=%2F%3F{name}%3D{VALUE}",
        f"{name}={VALUE}",
        f"{name}: {VALUE}",
        {name: VALUE},
        {"name": name, "value": VALUE},
        [name, VALUE],
        [f"--{name}", VALUE],
    ]
    # A secret is hashed if the key repeats it in a place where the masks would miss it.
    keys = ["{value}", f"{{value}} {VALUE} 7"]
    names = [name_of(key, {"value": value}) for value in values for key in keys]
    return [name_of(f"{{{field}}}", {field: VALUE}), *names]


class NameTests(SimpleTestCase):
    def test_examples_keep_their_names(self):
        for key, payload, expected in [
            ("shop {shop}", {"shop": 7}, "shop 7"),
            ("{filters}", {"filters": {"b": 1, "a": [2]}}, '{"a": [2], "b": 1}'),
            ("{token}", {"token": VALUE}, "76e306d586c4459acc05d9e7bd13bd72"),
            ("{max_tokens}", {"max_tokens": 500}, "0604cd3138feed202ef293e062da2f47"),
            ("{options}", {"options": {"max_tokens": 500}}, "975e10f93909b59a0ec179a6ef74a70d"),
            ("erp {db_pass}", {"db_pass": VALUE}, "erp 76e306d586c4459acc05d9e7bd13bd72"),
            ("{url}", {"url": f"{URL}?appid={VALUE}"}, f"{URL}?appid={VALUE}"),
            ("{url}", {"url": f"{URL}?app_key=1"}, "3586f72b1b407a04e3882be1872db346"),
            (
                "{url}",
                {"url": f"https://ann:{VALUE}@example.com/{VALUE}"},
                "1ba32278ce03ae7e16b97acab50c7f5b",
            ),
            (
                "{url}",
                {"url": f"https://{VALUE}@example.com/{VALUE}"},
                "8ad9e5126c956d569f858de0471dac36",
            ),
            ("{url}", {"url": f"{URL}/bot12:{VALUE}/{VALUE}"}, "eeccfea245801f993f548d557831dce1"),
            ("{header}", {"header": f"Bearer {VALUE} {VALUE}"}, "cf8ff6e4c796c29fc1091cec9a56270e"),
            ("{text}", {"text": "a\nb"}, "ab… 6fef55872d1ccf7b29505c65d1e381b9"),
        ]:
            with self.subTest(key=key, payload=payload):
                self.assertEqual(name_of(key, payload), f"ordered:{expected}")

    def test_default_unique_key_keeps_its_name(self):
        name = name_of(None, {"order": 7}, "unique")
        self.assertEqual(name, "unique:queue default fae8d1801fa1ecc999b0317b6764ca67")

    def test_reset_links_keep_their_names(self):
        digest = "3f2a9c1d5e7b48a0b6c4d2e1f0a9b8c7"
        link = f"https://example.com/reset/MQ/dk3x9a-{digest}/"
        cases = [
            ("{url}", {"url": link}),
            ("{url}", {"url": f"https://example.com/files/export-{digest}/{digest}.csv"}),
            ("{url} {id}", {"url": f"s3://reports/export-{digest}", "id": digest}),
            ("{body}", {"body": f"Hello,\n{'text ' * 40}\n{link}\nBye"}),
            ("{body}", {"body": f"Go to {link}\nBye"}),
            ("{links}", {"links": [link, link[:-2] + "0/", link[:-2] + "1/"]}),
            # Secrets that only the mask for reset links would hide in the name.
            ("{auth}", {"auth": link}),
            ("{url}", {"url": f"{link}?sig={digest}"}),
        ]
        names = [name_of(key, payload, "unique") for key, payload in cases]
        digests = [hashlib.sha256(name.encode()).hexdigest()[:4] for name in names]
        self.assertEqual(" ".join(digests), "de68 6f66 e33a 5d8f 23bb 69b7 a187 09be")

    @tag("lengthy")
    def test_values_that_may_be_secret_keep_their_names(self):
        names = json.dumps([places(name) for name in NAMES.split()])
        self.assertEqual(hashlib.sha256(names.encode()).hexdigest()[:16], "f6fee8cfed2f2400")

    @tag("lengthy")
    @override_settings(RATES_API_KEY=VALUE)
    def test_names_depend_on_the_project_s_words_alone(self):
        for words, expected in [
            (None, "ffc0818ab4b318b3"),
            ([], "e105cf2fd1399d63"),
            (["tax_number"], "00d8cd162030232c"),
            (["password", "Signing-Key", "otp"], "67f7b3bbf5d117cc"),
        ]:
            with override_settings(NOBROKER={} if words is None else {"SECRET_KEYS": words}):
                names = [places(name) for name in (NAMES + MORE_NAMES).split()]
                for field in ("url", "auth", "token", "otp"):
                    for value in (*TOKENS, True, 5):
                        keys = (f"{{{field}}}", f"{{{field}}} {SIGNATURE}")
                        names += [name_of(key, {field: value}) for key in keys]
            digest = hashlib.sha256(json.dumps(names).encode()).hexdigest()[:16]
            with self.subTest(words=words):
                self.assertEqual(digest, expected)
