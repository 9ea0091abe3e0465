"""Correcting a payload overwrites no other change, and leaves no old secrets behind."""

from django.test import TestCase, tag

from django_nobroker import Queue, SerializationError, transitions
from django_nobroker.models import Attempt, Job

JOBS = Job.objects


def dead(payload=None, error="the end"):
    Queue().enqueue(payload, max_attempts=1)
    return Queue().nack(Queue().lease_one(), error=error)


class CorrectTests(TestCase):
    def test_job_changed_since_it_was_read_is_not_corrected(self):
        changes = {
            "edited": lambda: transitions.edit(JOBS.all(), payload_text="2"),
            "requeued": lambda: transitions.requeue(JOBS.all()),
            "leased": lambda: Queue().lease_one(),
            "deleted": lambda: transitions.delete(JOBS.all()),
        }
        dead()
        for name, change in changes.items():
            seen = JOBS.get()
            change()
            before = list(JOBS.values())
            with self.subTest(change=name):
                self.assertIs(transitions.correct(seen, "3", retry=True), False)
                self.assertEqual(list(JOBS.values()), before)

    def test_correction_requeues_only_with_retry(self):
        dead()
        self.assertIs(transitions.correct(JOBS.get(), ' {"a": 1}'), True)
        self.assertEqual((JOBS.get().state, JOBS.get().payload), ("dead", {"a": 1}))
        self.assertIs(transitions.correct(JOBS.get(), "2", retry=True), True)
        self.assertEqual((JOBS.get().state, JOBS.get().attempts), ("ready", 0))

    def test_retry_makes_a_delayed_job_due(self):
        Queue().enqueue(1, delay=600)
        transitions.correct(JOBS.get(), "2")
        self.assertIsNone(Queue().lease_one())
        transitions.correct(JOBS.get(), "3", retry=True)
        self.assertEqual(Queue().lease_one().payload, 3)

    def test_invalid_json_changes_nothing(self):
        Queue().enqueue(1)
        self.assertRaises(SerializationError, transitions.correct, JOBS.get(), "{", retry=True)
        self.assertEqual(JOBS.get().payload, 1)

    def test_failing_witness_rolls_back_the_correction(self):
        def refuse():
            raise RuntimeError

        dead()
        self.assertRaises(RuntimeError, transitions.correct, JOBS.get(), "2", witness=refuse)
        self.assertIsNone(JOBS.get().payload)


class SecretTests(TestCase):
    """Errors are masked by the secrets in the payload, so removed ones must be gone there too."""

    def left(self):
        texts = Attempt.objects.values_list("message", "traceback")
        return [JOBS.get().last_error, *texts.get()]

    def test_removed_secret_is_masked_in_stored_errors(self):
        dead({"password": "canary", "token": "kept one"}, ValueError("canary, kept one"))
        transitions.correct(JOBS.get(), '{"password": "new", "token": "kept one"}')
        for text in self.left():
            self.assertNotIn("canary", text)
            self.assertIn("ValueError: ●●●●●●, kept one", text)

    def test_errors_are_unchanged_if_no_secret_is_removed(self):
        dead({"to": "ann", "token": "canary"}, ValueError("ann, canary"))
        before = self.left()
        transitions.correct(JOBS.get(), '{"to": "bea", "token": "canary"}')
        self.assertEqual(self.left(), before)

    def test_removing_many_secrets_keeps_the_rest_of_the_errors(self):
        dead({"tokens": [f"canary {number}" for number in range(99)]}, ValueError("canary 7"))
        transitions.correct(JOBS.get(), "{}")
        self.assertEqual([text.strip() for text in self.left()], ["ValueError: ●●●●●●"] * 3)

    @tag("exhaustive", "locks")
    def test_secret_with_unstorable_characters_is_still_removed(self):
        for secret in ("canary\0", "canary\ud800", "%_\\" * 30_000):
            with self.subTest(secret=secret[:7]):
                JOBS.all().delete()
                Attempt.objects.all().delete()
                dead({"password": secret}, ValueError(secret[:99]))
                transitions.correct(JOBS.get(), "{}")
                self.assertEqual(JOBS.get().payload, {})
                self.assertNotIn("canary", JOBS.get().last_error)
