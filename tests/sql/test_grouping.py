"""Sizes are counted and keys are found alike on every database."""

from django.db import connection
from django.test import TestCase

from django_nobroker import Queue, sql
from django_nobroker.models import Job

from ..admin.letters import dead


class GroupingTests(TestCase):
    def test_bytes_counts_bytes_not_characters(self):
        dead(last_error="é€")
        self.assertEqual(Job.objects.values_list(sql.Bytes("last_error")).get(), (5,))


class KeyTests(TestCase):
    def test_key_is_found_in_any_queue(self):
        for queue in ("a", "b", "c"):
            Queue(queue).enqueue({}, job_id="key")
            Queue(queue).enqueue({}, job_id="other")
        Queue("d").enqueue({})
        found = sql.with_key_anywhere(connection, "key")
        self.assertEqual({job.queue for job in found}, {"a", "b", "c"})
        self.assertFalse(sql.with_key_anywhere(connection, "KEY").exists())
