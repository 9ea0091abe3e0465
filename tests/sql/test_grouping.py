"""Dead letters are grouped alike on every database."""

from datetime import timedelta

from django.db import connection
from django.test import TestCase

from django_nobroker import Queue, sql
from django_nobroker.models import Job
from tests.support.rows import alter

from ..admin.letters import dead


class GroupingTests(TestCase):
    def test_periods_are_counted_from_the_start(self):
        first = dead()[0]
        jobs = [first, *dead(4)]
        waits = (0, 59, 60, 119, 120)
        for job, seconds in zip(jobs, waits, strict=True):
            alter(job, finished_at=first.finished_at + timedelta(seconds=seconds, milliseconds=500))
        groups = list(sql.dead_groups(Job.objects.using("default"), first.finished_at, 60))
        self.assertEqual({group.slot: group.number for group in groups}, {0: 2, 1: 2, 2: 1})
        self.assertEqual(groups[0][:3], ("emails", "", "builtins.ValueError"))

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
