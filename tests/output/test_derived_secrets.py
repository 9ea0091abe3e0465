"""Secrets that a job gets from its steps, or that have short names or no name."""

import json
from unittest import skipUnless
from uuid import uuid4

from django.test import SimpleTestCase, TestCase

from django_nobroker import Job, Queue, Rate
from django_nobroker.masking import masks
from django_nobroker.models import Attempt, Ticket
from django_nobroker.output.texts import JobTexts
from django_nobroker.reports.gates import Gate
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due
from tests.support.commands import nobroker
from tests.support.work import Quiet, fresh

# Generated, so that it cannot appear in the source lines of a traceback.
CANARY = f"s-{uuid4().hex}"
NUMBER = uuid4().int
BODY = "MIIEvQIBADANBgkqhkiG9w0BAQEFAASC\nBKcwggSjAgEAAoIBAQC7"


def log_in(job):
    return job.step("login", lambda: {"access_token": CANARY})["access_token"]


if SUPPORTED:
    from django_nobroker import task

    @task(takes_context=True)
    def repeat(context):
        return f"Used {log_in(context.job)}"

    @task(takes_context=True)
    def repeat_number(context):
        return context.job.step("token", lambda: NUMBER)


class StepTests(Quiet, TestCase):
    def test_secret_of_a_step_is_not_stored_in_an_error_or_a_note(self):
        def handler(job):
            job.set_progress(0.5, f"Using {log_in(job)}")
            raise PermissionError(f"{CANARY} was refused")

        job = Queue(max_attempts=2).enqueue(1)
        # The second attempt reads the stored step.
        run_due("default", handler, skip_delays=True)
        self.assertIn("was refused", fresh(job).last_error)
        self.assertNotIn(CANARY, str([*Job.objects.values(), *Attempt.objects.values()]))

    def test_manual_nack_and_earlier_texts_mask_it(self):
        Queue().enqueue({"password": "hunter22"})
        job = Queue().lease_one()
        texts = JobTexts(job)
        self.assertEqual(texts.hide("hunter22"), masks.MASK)
        log_in(job)
        self.assertEqual(texts.hide(CANARY), masks.MASK)
        self.assertNotIn(CANARY, Queue().nack(job, error=CANARY).last_error)

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_result_that_repeats_it_is_shown_masked(self):
        result = repeat.enqueue()
        run_due()
        self.assertIn(f"Used {masks.MASK}", str(nobroker("show", result.id)))

    @skipUnless(SUPPORTED, "needs a tasks framework")
    def test_result_that_is_a_secret_number_is_shown_masked(self):
        result = repeat_number.enqueue()
        run_due()
        self.assertNotIn(str(NUMBER), str(nobroker("show", result.id)))

    def test_gate_key_does_not_show_the_credential_in_a_url(self):
        for token in (CANARY, CANARY, "other"):
            url = f"https://example.org/hook?access_token={token}"
            Queue().enqueue({"url": url}, rate=Rate(1, key="hook:{url}"))
        gates = {Gate(ticket.gate).shown for ticket in Ticket.objects.filter(kind="rate")}
        self.assertEqual(len(gates), 2)
        self.assertNotIn(CANARY, str(gates))


class RecognitionTests(SimpleTestCase):
    def texts(self, payload):
        return JobTexts(Job(task="", backend="", payload_text=json.dumps(payload)))

    def test_short_word_is_secret_at_the_end_of_a_name(self):
        for key in ("pwd", "PASS", "jwt", "auth", "db_pass", "basicAuth", "X-Auth", "user[pwd]"):
            with self.subTest(key):
                self.assertNotIn(CANARY, self.texts({key: CANARY}).payload)
        for key in ("author", "bypass", "BYPASS", "passenger", "auth_user_id", "oauth"):
            with self.subTest(key):
                self.assertIn(CANARY, self.texts({key: CANARY}).payload)
        self.assertNotIn(CANARY, self.texts(1).hide(repr({"pwd": CANARY})))

    def test_private_key_is_masked_and_survives_an_edit(self):
        for kind in ("PRIVATE KEY", "RSA PRIVATE KEY", "PGP PRIVATE KEY BLOCK"):
            pem = f"-----BEGIN {kind}-----\n{BODY}\n-----END {kind}-----\n"
            texts = self.texts({"data": pem})
            for shown in (texts.payload, self.texts(1).hide(repr(pem)), texts.hide(pem[:60])):
                self.assertNotIn(BODY[:10], shown)
            edited = json.loads(texts.editable_payload)
            self.assertEqual(masks.unmask(edited, {"data": pem}, texts.keys), {"data": pem})

    def test_certificate_and_bare_header_are_not_masked(self):
        for text in (
            f"-----BEGIN CERTIFICATE-----\n{BODY}",
            "Expected -----BEGIN PRIVATE KEY----- in the first line",
        ):
            self.assertEqual(self.texts(1).hide(text), text)
