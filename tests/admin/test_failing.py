"""What fails at present: the jobs that wait for another attempt after an error."""

from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase, tag
from django.urls import reverse

from django_nobroker import Queue, transitions
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Job
from tests.support.admin.failures import FAILING, fail
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES
from tests.support.rows import alter, bring_forward

from .letters import EVIL, dead

JOBS = reverse("admin:nobroker_job_changelist")


class FailingTests(TestCase):
    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def groups(self, **query):
        return self.client.get(FAILING, query).context["groups"]

    def listed(self, state="failing", **query):
        response = self.client.get(JOBS, {"state": state, **query})
        return {job.pk for job in response.context["cl"].result_list}

    def test_retries_are_grouped_by_error_with_their_message(self):
        fail(3)
        fail(error=KeyError("x"))
        page = self.client.get(FAILING)
        self.assertEqual([group.count for group in page.context["groups"]], [3, 1])
        self.assertContains(page, "4 jobs are waiting to be retried.")
        self.assertContains(page, "the server is down")

    def test_jobs_that_have_not_failed_are_excluded(self):
        Queue("emails").enqueue({}, delay=60)
        Queue("emails").enqueue({})
        [letter] = dead()
        transitions.requeue(Job.objects.filter(pk=letter.pk), delay=60)
        self.assertEqual(self.groups(), [])
        self.assertEqual(self.listed(), set())

    @tag("lengthy")
    def test_due_retry_is_listed(self):
        [job] = fail()
        bring_forward(job)
        self.assertEqual(self.listed(), {job.pk})

    def test_job_with_an_unknown_task_is_listed(self):
        job = Queue("emails").enqueue({}, delay=60)
        alter(job, error_class="UnknownTask", unknown_since="2026-01-01T00:00Z")
        self.assertEqual(self.listed(), {job.pk})

    @tag("lengthy")
    def test_retries_are_found_behind_a_large_backlog(self):
        jobs = fail(2)
        bring_forward(jobs[0])
        Queue("emails").enqueue_many(range(9))
        with mock.patch.object(scanning, "LOOKED_THROUGH", 3):
            self.assertEqual(self.listed(), {job.pk for job in jobs})
            self.assertNotContains(self.client.get(FAILING), "were searched")

    @tag("lengthy")
    def test_page_says_when_the_search_was_limited(self):
        fail(5)
        with mock.patch.object(scanning, "LOOKED_THROUGH", 3):
            page = self.client.get(FAILING)
            self.assertContains(page, "Only the newest 3 scheduled jobs and failed attempts")
            self.assertEqual(page.context["groups"][0].count, 3)
            self.assertEqual(self.groups(depth="all")[0].count, 5)
            self.assertContains(self.client.get(JOBS, {"state": "failing"}), "Only the newest 3")
            self.assertEqual(len(self.listed(depth="all")), 5)

    @tag("lengthy")
    def test_group_links_to_its_jobs_and_can_be_run_now(self):
        jobs = fail(2)
        fail(error=KeyError("x"))
        page = self.client.get(FAILING)
        group = page.context["groups"][0]
        url = f"{JOBS}?{group.query}"
        listed = self.client.get(url)
        self.assertContains(listed, "Run all 2 now…")
        self.assertEqual({job.pk for job in listed.context["cl"].result_list}, {j.pk for j in jobs})
        asked = {"action": "run_now", "index": 0, "select_across": 1}
        question = self.client.post(url, {**asked, "_selected_action": group.newest})
        self.assertContains(question, "ConnectionError</dd>")
        self.assertContains(question, "nobroker-arguments", count=2)
        self.client.post(url, {**dict(question.context["fields"])})
        self.assertEqual(Queue("emails").jobs.due().count(), 2)

    @tag("lengthy")
    def test_job_list_shows_the_error_of_a_retrying_job(self):
        fail()
        later = Queue("emails").enqueue({}, delay=60)
        for query in ({}, {"state": "delayed"}):
            self.assertContains(self.client.get(JOBS, query), "the server is down")
        self.assertEqual(len(self.listed("delayed")), 2)
        self.assertIn(later.pk, self.listed("delayed"))

    def test_queue_list_links_to_delayed_jobs(self):
        fail()
        queues = self.client.get(reverse("admin:nobroker_queuecontrol_changelist"))
        self.assertContains(queues, f'href="{JOBS}?queue=emails&amp;state=delayed"')

    @tag("lengthy")
    def test_row_content_is_escaped_and_masked(self):
        fail(error=ValueError(f"{EVIL} hunter2"), payload={"password": "hunter2"})
        self.client.force_login(staff("view_job"))
        for url in (FAILING, JOBS):
            page = self.client.get(url)
            self.assertContains(page, "&lt;script&gt;")
            self.assertNotContains(page, "<script>alert")
            self.assertNotContains(page, "hunter2")
            self.assertNotContains(page, "Run all")

    def test_page_requires_the_view_permission(self):
        self.client.force_login(staff("retry_job"))
        self.assertEqual(self.client.get(FAILING).status_code, 403)

    @tag("lengthy")
    def test_query_count_does_not_grow_with_groups(self):
        fail()
        self.client.get(FAILING)
        for place in range(9):
            fail(queue=f"q{place}")
        with self.assertNumQueries(17 + BAR_QUERIES):
            self.client.get(FAILING)
