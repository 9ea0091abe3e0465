"""Deleting the jobs of one task, and cancelling those in one state."""

from io import StringIO

from django.test import tag

from django_nobroker import Job, Queue
from django_nobroker.db.clock import Now
from tests.support.commands import VerbCase, as_json, nobroker


class PurgeTests(VerbCase):
    def setUp(self):
        super().setUp()
        for task in ("shop.ping", "shop.charge"):
            Job.objects.create(task=task, payload_text="{}")
            Job.objects.create(task=task, payload_text="{}", state="done", finished_at=Now())

    def test_only_the_jobs_of_the_task_are_deleted(self):
        args = "purge", "default", "--task", "shop.ping"
        self.assertIn("2 jobs of shop.ping from queue default", self.refused(*args))
        self.assertEqual(as_json(*args, "--state", "done", "--yes"), {"deleted": 1})
        self.assertEqual(Job.objects.get(state="done").task, "shop.charge")

    def test_mistyped_or_empty_task_deletes_nothing(self):
        nobroker("purge", "default", "--task", "ping", "--yes", stderr=(said := StringIO()))
        self.assertIn("--task shop.ping", said.getvalue())
        self.refused("purge", "default", "--task", "", "--yes")
        self.assertEqual(Job.objects.count(), 4)

    def test_compact_warns_that_job_ids_are_forgotten(self):
        self.assertRegex(self.refused("compact"), "job_id.*purge QUEUE --task")


@tag("exhaustive")
class CancelTests(VerbCase):
    def test_only_the_jobs_in_the_state_are_cancelled(self):
        running, due, scheduled = (Queue().enqueue(1, delay=delay) for delay in (0, 0, 3600))
        Queue().lease_one()
        for state, job in (("due", due), ("scheduled", scheduled), ("running", running)):
            self.assertEqual(as_json("cancel", "--state", state, "--yes"), {"cancelled": 1})
            self.assertEqual(Job.objects.get(pk=job.pk).state, "cancelled")
