"""Payloads come back from the database as they went in."""

from django.test import TestCase, tag
from hypothesis import HealthCheck, given, settings
from hypothesis.extra.django import TestCase as HypothesisTestCase

from django_nobroker import Queue, QueueError
from django_nobroker.models import Job
from tests.support.strategies import JSON, TEXT, is_paired


@tag("exhaustive", "locks")
class ComesBackEqualTests(HypothesisTestCase):
    """Through the database and the lease, as a handler sees it."""

    def assertStored(self, value):
        job = Queue().enqueue(value)
        many = Queue().enqueue_many([value, [value]])
        stored = {found.id: repr(found.payload) for found in Queue().lease(3)}
        # By repr, which tells 1 from True and from 1.0, and one order of keys from another.
        told = {job.id: repr(value), many[0].id: repr(value), many[1].id: repr([value])}
        self.assertEqual(stored, told)
        self.assertEqual(repr(Job.objects.get(pk=job.id).payload), repr(value))

    @given(JSON)
    @settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    def test_any_json_value_round_trips(self, value):
        self.assertStored(value)

    @given(TEXT.filter(lambda text: not is_paired(text)))
    @settings(max_examples=60, deadline=None)
    def test_any_text_round_trips(self, text):
        self.assertStored({text: text})

    @given(TEXT.filter(lambda text: 1 <= len(text) <= 190))
    @settings(max_examples=60, deadline=None)
    def test_any_key_is_stored_or_refused(self, key):
        if "\x00" in key or any("\ud800" <= character <= "\udfff" for character in key):
            with self.assertRaises(QueueError):
                Queue().enqueue({}, job_id=key)
            return
        self.assertTrue(Queue().enqueue({}, job_id=key).created)
        self.assertFalse(Queue().enqueue({}, job_id=key).created)
        self.assertEqual(Queue().get(key).job_id, key)


class LargeTests(TestCase):
    def test_large_payloads_are_not_truncated(self):
        for size in (70_000, 1_000_000, 8 * 1024 * 1024 - 2):
            with self.subTest(size=size):
                job = Queue().enqueue("x" * size)
                self.assertEqual(len(Queue().get(id=job.id).payload), size)
