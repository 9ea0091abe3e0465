"""The pages with figures per task."""

import re
from datetime import UTC, datetime, timedelta
from html import unescape
from unittest import mock

from django.contrib.admin.utils import quote
from django.test import TestCase, override_settings
from django.urls import reverse

from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Job
from tests.support.admin.queues import text
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES
from tests.support.reports import one_of_each

from .letters import EVIL

TASK = "shop.send_25_mails"
LIST = reverse("admin:nobroker_job_tasks")
PAGE = reverse("admin:nobroker_job_task", args=[quote(TASK)])


def finished(state="done", *, ago=0, ran=1, attempts=1, task=TASK):
    end = datetime.now(UTC) - timedelta(seconds=ago)
    times = {"leased_at": end - timedelta(seconds=ran), "finished_at": end}
    return Job.objects.create(task=task, payload_text="{}", state=state, attempts=attempts, **times)


class TaskPageTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    def test_task_pages_count_jobs_by_state(self):
        one_of_each(task=TASK)
        one_of_each(task="other.task")
        with self.assertNumQueries(11 + BAR_QUERIES):
            self.assertContains(self.client.get(LIST), f'href="{PAGE}"')
        counts = "Ready 1 Scheduled 1 Retrying 1 Blocked 1 Running 1 Done 1 Dead 1 Cancelled 1"
        self.assertIn(counts, text(self.client.get(PAGE)))

    def test_task_page_shows_failure_rate_and_run_times(self):
        for seconds in range(1, 20):
            finished(ran=seconds)
        finished(ran=50, attempts=3)
        finished("dead", ran=900, attempts=3)
        finished("cancelled")
        page = text(self.client.get(PAGE))
        self.assertIn("Failed attempts 5 Failure rate 20.0%", page)
        self.assertIn("Median 10 s 95th percentile 19 s Longest 50 s", page)

    def test_old_dead_letters_do_not_inflate_the_failure_rate(self):
        finished("dead", ago=9000)
        for ago in range(4):
            finished(ago=ago)
        with override_settings(NOBROKER={"KEEP_DONE": 7200}):
            self.assertIn("rate 0.0%", text(self.client.get(PAGE)))
        with mock.patch.object(scanning, "LOOKED_THROUGH", 2):
            self.assertRegex(text(self.client.get(PAGE)), "newest 2 jobs.*rate 0.0%")
            self.assertIn("rate 20.0%", text(self.client.get(PAGE, {"depth": "all"})))

    def test_charts_show_a_slowdown_and_link_to_the_jobs_of_each_interval(self):
        old, letter = finished(ago=50_000), finished("dead", ago=20_000, attempts=2)
        new = finished(ran=3)
        finished(task="other.task")
        charts = self.client.get(PAGE).context["charts"]
        drawn = [list(filter(None, one.values)) for chart in charts for one in chart.series]
        self.assertEqual(drawn, [[1, 1], [1], [], [2], [1, 3], [1, 3]])
        urls = map(unescape, re.findall('href="(.*?)"', charts[2].drawing))
        lists = [self.client.get(url).context["cl"].result_list for url in urls]
        self.assertEqual(lists, [[old], [letter], [new]])

    def test_five_slowest_jobs_are_listed_masked_and_escaped(self):
        jobs = {seconds: finished(ran=seconds) for seconds in (3, 6, 1, 5, 2, 4)}
        Job.objects.update(payload_text='{"token": "hunter2", "a": "<script>alert"}', subject=EVIL)
        page = self.client.get(PAGE)
        slowest = [row["job"] for row in page.context["slowest"]]
        self.assertEqual(slowest, [jobs[seconds] for seconds in (6, 5, 4, 3, 2)])
        self.assertNotContains(page, "hunter2")
        self.assertNotContains(page, "<script>alert")

    @override_settings(NOBROKER={"KEEP_DONE": None})
    def test_period_applies_to_the_total_run_time_and_the_links(self):
        for hours in (0, 2, 30, 200):
            finished(ago=3600 * hours, ran=2)
        for count, period in enumerate(("hour", "day", "week", "unknown"), 1):
            [row] = self.client.get(LIST, {"period": period}).context["rows"]
            figures = {one.label: one for one in row["overview"]}
            self.assertEqual(figures["Total run time"].text, f"{2 * count} s")
            self.assertIn(f"Done {count} ", text(self.client.get(row["url"])))
            done = self.client.get(f"{reverse(figures['Done'].page)}?{figures['Done'].query}")
            self.assertEqual(done.context["cl"].result_count, count)

    def test_page_says_if_keep_done_shortens_the_period(self):
        for period, count in (("hour", 0), ("day", 0), ("week", 1)):
            self.assertContains(self.client.get(PAGE, {"period": period}), "KEEP_DONE", count)

    def test_unusual_task_names_are_escaped_and_linked(self):
        for name in (EVIL, "a/history", "a\nb"):
            finished(task=name)
        rows = self.client.get(LIST).context["rows"]
        self.assertEqual(len(rows), 3)
        for row in rows:
            page = self.client.get(row["url"])
            self.assertIn("Done 1", text(page))
            self.assertNotContains(page, "<script>alert")
        self.assertIn("Done 0", text(self.client.get(PAGE)))
        self.assertEqual(self.client.get(f"{LIST}%00/").status_code, 404)

    def test_permission_is_required(self):
        self.client.force_login(staff("retry_job", name="other"))
        for url in (LIST, PAGE):
            self.assertEqual(self.client.get(url).status_code, 403)
