"""A key names one job of its queue."""

from enum import Enum

from django.contrib.auth.models import User
from django.db import transaction
from django.test import TestCase
from django.utils.timezone import now

from django_nobroker import Queue
from django_nobroker.models import Job
from tests.support.rows import alter


class KeyTests(TestCase):
    def test_duplicate_key_returns_the_existing_job_in_any_state_once_it_has_started(self):
        first = Queue().enqueue({"n": 1}, job_id="key")
        alter(first, started_at=now())
        for state in ("ready", "leased", "done", "dead", "cancelled"):
            ends = {"finished_at": now() if state in {"done", "dead", "cancelled"} else None}
            alter(first, state=state, lease_expires_at=now() if state == "leased" else None, **ends)
            with self.subTest(state=state):
                again = Queue().enqueue({"n": 2}, job_id="key", priority=5)
                self.assertEqual((again.id, again.created), (first.id, False))
                self.assertEqual((again.payload, again.priority, again.state), ({"n": 1}, 0, state))
        self.assertEqual(Job.objects.count(), 1)

    def test_keys_are_scoped_to_their_queue(self):
        first, second = (Queue(name).enqueue({}, job_id="key") for name in ("a", "b"))
        self.assertTrue(first.created and second.created)

    def test_keys_with_separators_stay_distinct(self):
        pairs = [("a", "bc"), ("ab", "c"), ("a:b", "c"), ("a", "b:c")]
        for queue, key in (("q", "-".join(pair)) for pair in pairs):
            self.assertTrue(Queue(queue).enqueue({}, job_id=key).created)

    def test_key_can_be_a_string_enum_member(self):
        key = Enum("Key", {"DAILY": "daily"}, type=str).DAILY
        job = Queue().enqueue(1, job_id=key)
        again = Queue().enqueue(2, job_id=key)
        self.assertEqual((again.id, again.created), (job.id, False))

    def test_key_of_the_maximum_length_is_stored(self):
        key = "\U0001f600" * 190
        self.assertTrue(Queue().enqueue({}, job_id=key).created)
        self.assertFalse(Queue().enqueue({}, job_id=key).created)
        self.assertEqual(Queue().get(key).job_id, key)

    def test_duplicate_of_a_dead_or_cancelled_job_is_logged(self):
        job = Queue("emails").enqueue({}, job_id="key")
        for state in ("dead", "cancelled"):
            alter(job, state=state, started_at=now(), finished_at=now())
            with self.assertLogs("django_nobroker", "WARNING") as logs:
                Queue("emails").enqueue({}, job_id="key")
            self.assertIn(state, logs.output[0])
            self.assertEqual(logs.records[0].job_id, job.id)

    def test_duplicate_of_a_live_job_is_not_logged(self):
        Queue().enqueue({}, job_id="key")
        with self.assertNoLogs("django_nobroker"):
            Queue().enqueue({}, job_id="key")

    def test_duplicate_key_leaves_the_transaction_usable(self):
        Queue().enqueue({}, job_id="key")
        with transaction.atomic():
            User.objects.create(username="x")
            self.assertFalse(Queue().enqueue({}, job_id="key").created)
            User.objects.create(username="y")
        self.assertEqual(User.objects.count(), 2)

    def test_a_key_is_free_once_its_job_is_gone(self):
        Queue().enqueue({}, job_id="key")
        Queue().purge()
        self.assertTrue(Queue().enqueue({}, job_id="key").created)
