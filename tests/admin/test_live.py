"""The server's side of live refresh. The browser's side is in tests/browser/test_live.py."""

from unittest import mock

from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue
from tests.support.admin.queues import address
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES

CELLS = reverse("admin:nobroker_job_cells")


class LiveTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job", "pause_queue"))

    @tag("lengthy")
    def test_a_list_refreshes_with_one_query_until_its_jobs_finish(self):
        Queue().enqueue_many(range(20))
        url = self.client.get(reverse("admin:nobroker_job_changelist")).context["cl"].live_url
        # Four are for the session, the user and the permissions.
        with self.assertNumQueries(5 + BAR_QUERIES):
            self.assertContains(self.client.get(url), "live.js")
        for job in Queue().lease(20):
            Queue().ack(job)
        page = self.client.get(url)
        self.assertContains(page, ">Done<", count=20)
        self.assertNotContains(page, "live.js")

    def test_list_refreshes_while_a_job_is_stopping(self):
        job = Queue().enqueue(1)
        Queue().cancel(job)
        stopping = "django_nobroker.transitions.termination.stopping_among"
        with mock.patch(stopping, return_value={job.pk}):
            url = self.client.get(reverse("admin:nobroker_job_changelist")).context["cl"].live_url
            self.assertEqual(url, f"{CELLS}?ids={job.pk}")
            self.assertContains(self.client.get(url), "live.js")
        self.assertNotContains(self.client.get(url), "live.js")

    def test_refresh_handles_deleted_jobs_and_invalid_ids(self):
        page = self.client.get(CELLS, {"ids": f"7,x,,-1,\0,{'9' * 30}"})
        self.assertContains(page, "Deleted", count=1)

    def test_permission_is_required(self):
        self.client.force_login(staff("retry_job", name="other"))
        self.assertEqual(self.client.get(CELLS).status_code, 403)

    @tag("exhaustive")
    def test_a_refresh_does_not_consume_messages(self):
        self.client.post(address("mail", "pause"))
        for url in (address("mail"), reverse("admin:nobroker_workerprocess_changelist")):
            self.client.get(url, headers={"X-Nobroker-Live": "1"})
        self.assertContains(self.client.get(address("mail")), "The queue mail is paused.")
