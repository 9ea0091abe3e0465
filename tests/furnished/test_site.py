"""One test for each case of `matrix`, such as `SiteTests.test_usual_shared_cut`."""

import json
import os
import signal
import time
from collections import Counter

from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection

from django_nobroker.models import Attempt, Job
from tests.concurrency.programs.pooler import PGBOUNCER, start_pooler
from tests.ordinary.base import WorkerTestCase
from tests.support import sentry
from tests.support.statements import execute

from . import jobs, matrix

RELIEF = "One more is opened"
COPIES = 4


class SiteTests(WorkerTestCase):
    def setUp(self):
        super().setUp()
        cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache"}
        with self.settings(CACHES={"default": cache | {"LOCATION": "furnished_cache"}}):
            call_command("createcachetable")
        self.addCleanup(execute, "DROP TABLE furnished_cache")
        execute("CREATE TABLE furnished_logline (id varchar(36) PRIMARY KEY, message text)")
        self.addCleanup(execute, "DROP TABLE furnished_logline")
        # Before the tables are dropped, which a stalled worker would block.
        self.addCleanup(self.clear)
        Group.objects.create(name="first")

    def furnish(self, case):
        """Start what the site needs, and set the environment of its workers."""
        self.parts = matrix.SITES[case.site]
        if connection.vendor == "sqlite":
            self.parts -= matrix.NEED_A_SERVER
        if "FURNISHED_PARTS" in os.environ:
            self.parts = set(os.environ["FURNISHED_PARTS"].split(","))
        self.env |= {
            "DJANGO_SETTINGS_MODULE": "tests.furnished.settings",
            "FURNISHED_PARTS": ",".join(self.parts),
            "FURNISHED_EVENT": case.event,
        }
        if "pool" in self.parts and connection.Database.__name__ != "psycopg":
            self.skipTest("needs psycopg 3")
        if "pgbouncer" in self.parts:
            if not PGBOUNCER:
                self.skipTest("needs pgbouncer")
            database = {"HOST": "127.0.0.1", "PORT": start_pooler(self, "transaction", 20)}
            self.env["NOBROKER_TEST_CHANGES"] = json.dumps({"DATABASE": database})
        if "sentry" in self.parts:
            self.env["FURNISHED_DSN"] = self.enterContext(sentry.receiver()).dsn

    def check(self, case):
        self.furnish(case)
        if case.event == "cancel":
            worker = self.start_worker(*matrix.WORKERS[case.worker])
            self.cancel_mailing(worker)
            self.enqueue_jobs()
        else:
            self.enqueue_jobs()
            worker = self.start_worker(*matrix.WORKERS[case.worker])
        if case.event == "deploy":
            self.wait_for_mark("paid")
            worker.send(signal.SIGTERM)
            self.wait_until_said(worker, "running job(s)")
            self.mark("answer")
            self.assert_exits(worker)
            worker = self.start_worker(*matrix.WORKERS[case.worker])
        self.mark("answer")
        self.wait_for_jobs(worker)
        self.assertEqual(self.marks("broken"), [])
        states = {job.state for job in Job.objects.exclude(task=jobs.mails.module_path)}
        self.assertEqual(states, {"done"}, self.everything_said())
        self.assertNotIn("second", self.marks("mailed"))
        self.assertEqual(Group.objects.filter(name__startswith="answer").count(), 2 * COPIES)
        self.assertEqual([call for call, n in Counter(self.marks("paid")).items() if n > 1], [])
        self.assertFalse("\n".join(self.unplanned_failures(case)))
        self.assert_exits_when_asked(worker)
        self.assertEqual(len(set(self.marks("tracked"))), COPIES, self.everything_said())

    def enqueue_jobs(self):
        # Consecutive IDs, so that each task runs with and without a tenant.
        for task in jobs.JOBS:
            task.enqueue_many([((), {})] * COPIES)

    def cancel_mailing(self, worker):
        """Fill the line for connections, and cancel those jobs and more that are held back."""
        jobs.mails.enqueue_many([(("first",), {})] * 6)
        self.wait_until_said(worker, "Other jobs are waiting for one")
        jobs.mails.enqueue_many([(("second",), {})] * 4)
        self.wait_for_states(leased=10)
        # Nothing shows that the new jobs have got their threads.
        time.sleep(0.5)
        Job.objects.all().cancel(terminate=True)

    def wait_for_jobs(self, worker):
        def count_unfinished():
            self.assertNotIn(RELIEF, worker.said, "A wait for a connection has stalled.")
            self.assertFalse(worker.has_ended, worker.said)
            return Job.objects.filter(state__in=["ready", "leased"]).count()

        # The deadline applies to each job, because a busy machine may need longer for all.
        while left := count_unfinished():
            self.wait_for(lambda: count_unfinished() != left, "another job ends")

    def unplanned_failures(self, case):
        failures = Attempt.objects.exclude(error_class__contains="PlannedFailure")
        failures = failures.exclude(job__task=jobs.mails.module_path)
        # A job whose tenant is lost with its session must fail.
        may_lose_tenant = case.event == "cut" and "tenant" in self.parts
        return [
            f"{attempt.job.task}: {attempt.error_class}: {attempt.message}"
            for attempt in failures
            if not (may_lose_tenant and attempt.job_id % 2)
        ]


def _test(case):
    return lambda self: self.check(case)


for _case in matrix.CASES[connection.vendor]:
    setattr(SiteTests, f"test_{'_'.join(_case)}", _test(_case))
