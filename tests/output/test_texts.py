"""How the payload and the errors of a job are masked."""

import json
import logging
from unittest import mock, skipUnless
from urllib.parse import urlencode
from uuid import uuid4

from django.test import (
    SimpleTestCase,
    TestCase,
    TransactionTestCase,
    override_settings,
)

from django_nobroker import Queue
from django_nobroker.masking.masks import MASK
from django_nobroker.models import Job
from django_nobroker.output.texts import JobTexts
from django_nobroker.tasks import SUPPORTED
from tests.admin.letters import dead
from tests.support.commands import nobroker
from tests.support.work import work

# Generated, so that it cannot appear in the source lines of a traceback.
CANARY = uuid4().hex[:12]


def texts_of(payload, task=""):
    return JobTexts(Job(task=task, backend="", payload_text=json.dumps(payload)))


class JobTextsTests(SimpleTestCase):
    @skipUnless(SUPPORTED, "Requires tasks.")
    def test_positional_arguments_are_masked_by_parameter_name(self):
        for name, visible in {
            "charge": ["a"],
            "revoke": ["a"],
            "echo": ["a", "b"],
            "log_out": ["a", "b"],
            "log_in": [],
            "missing": [],
            "handler": [],
        }.items():
            with self.subTest(name):
                texts = texts_of({"args": ["a", "b"]}, f"tests.secret_samples.{name}")
                shown = [arg for arg in texts.payload_value["args"] if MASK not in arg]
                self.assertEqual(shown, visible)

    def test_project_s_words_add_to_the_defaults(self):
        payload = {"password": "a", "tax_number": "b", "to": "c"}
        for words, visible in ([], ["b", "c"]), (["tax_number"], ["c"]):
            with override_settings(NOBROKER={"SECRET_KEYS": words}):
                values = texts_of(payload).payload_value.values()
            self.assertEqual([value for value in values if MASK not in value], visible)

    def test_secret_is_masked_in_urls_bytes_and_numbers(self):
        texts = texts_of({"token": "a/b é+", "cardnumber": 4111111111111111})
        self.assertEqual(texts.text(urlencode({"t": "a/b é+"})), f"t={MASK}")
        self.assertEqual(texts.text(str("a/b é+".encode())), f"b'{MASK}'")
        self.assertEqual(texts.value("[4111111111111111, 1.5e-7, null]"), [MASK, 1.5e-7, None])

    def test_secret_repeated_in_the_payload_is_masked(self):
        texts = texts_of({"token": CANARY, "url": f"/?t={CANARY}"})
        self.assertNotIn(CANARY, texts.payload + texts.arguments)

    def test_invalid_json_that_names_a_secret_is_hidden(self):
        texts = JobTexts(Job(task="", backend="", payload_text=f'{{"token": "{CANARY}'))
        self.assertNotIn(CANARY, texts.payload + texts.payload_value + texts.editable_payload)

    def test_thousands_of_secrets_are_masked_one_by_one(self):
        texts = texts_of({"to": "ann", "tokens": [f"{CANARY}{n}" for n in range(2000)]})
        self.assertEqual(texts.payload_value, {"to": "ann", "tokens": f"{MASK} 1"})
        self.assertEqual(texts.text(f"user 7: {CANARY}1999 is gone"), f"user 7: {MASK} is gone")
        self.assertEqual(texts.value(f'["{CANARY}7", 7]'), [MASK, 7])

    def test_unreadable_payload_keeps_the_error_but_not_its_secrets(self):
        for text in (f'{{"token": "{CANARY}", ', "[" * 5000 + f'{{"token": "{CANARY}"}}'):
            texts = JobTexts(Job(task="", backend="", payload_text=text))
            self.assertEqual(texts.text(f"bad {CANARY}"), f"bad {MASK}")

    def test_secret_in_the_deepest_valid_payload_is_masked(self):
        text = "[" * 498 + json.dumps({"token": CANARY}) + "]" * 498
        self.assertIn(MASK, JobTexts(Job(task="", backend="", payload_text=text)).arguments)


class LargePayloadTests(TestCase):
    def setUp(self):
        payload = json.dumps({"tokens": [f"{CANARY}{n:0100}" for n in range(501)]})
        dead(2, payload_text=payload, last_error=f"user 7 has no device {CANARY}{7:0100}")

    def messages(self):
        return [row["error_message"] for row in json.loads(nobroker("dlq", "--json"))]

    def test_lists_show_the_masked_error(self):
        self.assertEqual(self.messages(), [f"user 7 has no device {MASK}"] * 2)

    def test_list_beyond_its_budget_refers_to_the_job(self):
        with mock.patch("django_nobroker.reports.jobs.summaries.BUDGET", 100_000):
            self.assertEqual(
                self.messages(), [f"user 7 has no device {MASK}", "(see the job's details)"]
            )


class GatewayError(Exception):
    pass


class LoggedErrorTests(TransactionTestCase):
    def dead_record(self, error):
        def handler(job):
            raise error

        Queue().enqueue({"token": CANARY}, max_attempts=1)
        with self.assertLogs("django_nobroker", "ERROR") as logs:
            work(handler)
        return logs.records[0]

    def test_error_without_secrets_is_logged_as_itself_with_control_characters_escaped(self):
        error = GatewayError("550 refused\r\n")
        record = self.dead_record(error)
        self.assertIs(record.exc_info[1], error)
        self.assertIn("550 refused\\r\n", logging.Formatter().format(record))

    def test_masked_error_keeps_its_class_and_harmless_attributes_for_log_filters(self):
        error = GatewayError(f"refused {CANARY}")
        error.status, error.url, error.body = 404, f"/{CANARY}", {"echo": CANARY}
        kind, logged, _ = self.dead_record(error).exc_info
        self.assertIs(kind, GatewayError)
        self.assertIsInstance(logged, GatewayError)
        self.assertEqual(str(logged), f"refused {MASK}")
        self.assertEqual((logged.status, logged.url, logged.body), (404, f"/{MASK}", None))
