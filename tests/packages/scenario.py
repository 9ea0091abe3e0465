"""A view enqueues jobs, a real worker runs them, and one is retried in the admin."""

import json
import os
import re
from tempfile import TemporaryDirectory

from auditlog.models import LogEntry
from django.contrib.auth.models import User
from django.test import TransactionTestCase
from django.urls import reverse
from guardian.shortcuts import get_user_perms
from reversion.models import Version
from silk.models import SQLQuery

from django_nobroker.models import Job, TaskTotal
from tests.support.processes import environment, finish, spawn

from . import tasks
from .models import Invoice


class ScenarioTests(TransactionTestCase):
    def test_jobs_run_and_each_package_works_inside_them(self):
        self.media = self.enterContext(TemporaryDirectory())
        self.user = User.objects.create_superuser("ann")
        self.client.force_login(self.user)
        self.client.post("/order/")
        events = self.work("--concurrency", 3)
        dead = Job.objects.exclude(state="done").get()
        for page in ("job_changelist", "job_tasks", "deadletter_groups"):
            self.assertContains(self.client.get(reverse(f"admin:nobroker_{page}")), "retried")
        User.objects.create(username="accountant")
        self.client.post(f"/admin/nobroker/job/{dead.pk}/do/retry/")
        events += self.work()

        for task in tasks.ALL:
            with self.subTest(task.name):
                self.assert_ran_once(task)
        succeeded = [int(one["task_id"]) for one in events]
        self.assertCountEqual(succeeded, Job.objects.values_list("pk", flat=True))
        self.assertEqual(os.listdir(self.media), [])
        self.assertTrue(SQLQuery.objects.filter(query__contains="nobroker_job").exists())
        self.assertFalse(LogEntry.objects.filter(content_type__app_label="nobroker").exists())

    def work(self, *options):
        """Run the due jobs, and return the successes that structlog has printed."""
        env = environment() | {
            "DJANGO_SETTINGS_MODULE": "tests.packages.settings",
            "NOBROKER_TEST_MEDIA": self.media,
        }
        said = finish(spawn("-m", "django", "nobroker_work", "--burst", *options, env=env))
        return [json.loads(one) for one in re.findall(r'\{.*"task_succeeded".*\}', said)]

    def assert_ran_once(self, task):
        job, invoice = Job.objects.get(task=task), Invoice.objects.get(kind=task.name)
        self.assertGreater(float(job.result), 0)
        self.assertEqual(TaskTotal.objects.get(name=job.task).done, 1)
        self.assertEqual(invoice.history.count(), 1)
        self.assertEqual(invoice.events.get().pgh_context.metadata, {"kind": task.name})
        self.assertEqual(LogEntry.objects.get_for_object(invoice).get().actor, self.user)
        self.assertEqual(Version.objects.get_for_object(invoice).count(), 1)
        self.assertEqual(list(get_user_perms(self.user, invoice)), ["view_invoice"])
