"""Pages don't take a replica's log, or the row of a dead worker, for the present state."""

from django.contrib.admin.models import LogEntry
from django.test import override_settings
from django.urls import reverse

from django_nobroker import Job, Queue
from django_nobroker.admin import operations
from django_nobroker.admin.activity import journal
from django_nobroker.db.clock import Ahead
from django_nobroker.models import WorkerProcess
from tests.support.admin_pages import PageTestCase
from tests.support.rows import HOUR


class UnreachableReplica:
    def db_for_read(self, model, **hints):
        return "missing" if model is LogEntry else None


class StaleFactTests(PageTestCase):
    def test_log_is_read_from_the_primary(self):
        job = Queue().enqueue(1)
        self.client.post(
            reverse("admin:nobroker_job_act", args=[job.pk, "priority"]), {"priority": 1}
        )
        with override_settings(DATABASE_ROUTERS=[UnreachableReplica()]):
            self.assertEqual(len(journal.changes_of(job, 5)), 1)

    def test_stop_describes_only_a_worker_that_is_online(self):
        Queue().enqueue(1)
        Queue().lease_one()
        WorkerProcess.objects.create(identity="worker", queues="*", concurrency=4)
        jobs = Job.objects.using("default")
        jobs.update(leased_by="worker")
        self.assertIn("several jobs at once", operations.TERMINATE.note(jobs))
        WorkerProcess.objects.update(heartbeat_at=Ahead(-HOUR))
        self.assertEqual(operations.TERMINATE.note(jobs), "")
