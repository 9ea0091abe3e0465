"""The list of workers: who is up, who is gone, and what that means for their jobs."""

from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Job, WorkerProcess
from tests.support.admin.queues import text
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES

EVIL = "<script>alert(1)</script>"


class WorkerTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    def listed(self):
        return self.client.get(reverse("admin:nobroker_workerprocess_changelist"))

    def add(self, identity="w", **columns):
        given = {"queues": "*", "host": "web-1", "pid": 4411, "concurrency": 4, **columns}
        return WorkerProcess.objects.create(identity=identity, **given)

    def hold(self, count, identity="w"):
        Queue().enqueue_many(range(count))
        held = [job.pk for job in Queue().lease(count)]
        Job.objects.filter(pk__in=held).update(leased_by=identity)

    def test_running_worker_is_listed_with_its_details(self):
        self.add(name="mailer", queues="*, !slow", versions="Django 6.1", running=99)
        self.hold(2)
        page = text(self.listed())
        for expected in (
            "mailer",
            "web-1, process 4411",
            "2 of 4",
            "all except slow",
            "Django 6.1",
        ):
            self.assertIn(expected, page)
        self.assertIn("Last heartbeat", page)

    def test_jobs_beyond_its_concurrency_take_no_slots(self):
        self.add()
        self.hold(7)
        self.assertIn("4 of 4, 7 claimed", text(self.listed()))

    @tag("lengthy")
    def test_offline_worker_is_listed_with_its_leases(self):
        self.add(heartbeat_at=Ahead(-60))
        self.assertIn("Offline. No heartbeat for 1 min", text(self.listed()))
        self.assertIn("It has no unfinished jobs.", text(self.listed()))
        self.hold(2)
        self.assertIn("Other workers will recover 2 jobs", text(self.listed()))
        Job.objects.update(lease_expires_at=Ahead(-5))
        self.assertIn("2 jobs have expired leases", text(self.listed()))

    def test_empty_list_says_no_workers_are_running(self):
        self.assertContains(self.listed(), "No workers are running")

    def test_worker_fields_are_escaped(self):
        self.add(EVIL, name=EVIL, host=EVIL, queues=EVIL, versions=EVIL)
        self.add(f"{EVIL}2", name=EVIL, heartbeat_at=Ahead(-60))
        self.assertNotContains(self.listed(), EVIL)

    def test_query_count_does_not_grow_with_workers(self):
        for number in range(30):
            self.add(f"w{number}")
        with self.assertNumQueries(9 + BAR_QUERIES):
            self.listed()
