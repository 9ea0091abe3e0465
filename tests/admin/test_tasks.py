"""The pages with figures per task."""

import re
from datetime import UTC, datetime, timedelta
from html import unescape
from unittest import mock

from django.contrib.admin.utils import quote
from django.test import TestCase, override_settings, tag
from django.urls import reverse

from django_nobroker import Queue
from django_nobroker.admin import JobAdmin
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Job, TaskTotal
from django_nobroker.reports.formatting import instant
from tests.support.admin.queues import text
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES
from tests.support.reports import count_attempts, one_of_each

from .letters import EVIL

TASK = "shop.send_25_mails"
LIST = reverse("admin:nobroker_job_tasks")
PAGE = reverse("admin:nobroker_job_task", args=[quote(TASK)])


def finished(state="done", *, ago=0, ran=1, task=TASK):
    end = datetime.now(UTC) - timedelta(seconds=ago)
    times = {"leased_at": end - timedelta(seconds=ran), "finished_at": end}
    return Job.objects.create(task=task, payload_text="{}", state=state, attempts=1, **times)


def hours_ago(hours):
    return datetime.now(UTC) - timedelta(hours=hours)


class TaskPageTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    @tag("lengthy")
    def test_task_pages_count_jobs_by_state(self):
        one_of_each(task=TASK)
        one_of_each(task="other.task")
        with self.assertNumQueries(14 + BAR_QUERIES):
            self.assertContains(self.client.get(LIST), f'href="{PAGE}"')
        counts = "Ready 1 Scheduled 1 Retrying 1 Blocked 1 Running 1 Dead 1"
        self.assertIn(counts, text(self.client.get(PAGE)))

    def test_task_page_shows_failure_rate_and_run_times(self):
        count_attempts(TASK, done=[4] * 9 + [8] + [12] * 8 + [16, 50], failed=5, dead=1)
        page = text(self.client.get(PAGE))
        self.assertIn("Done 20 Failed attempts 5 Failure rate 20% Jobs that died 1", page)
        self.assertIn("Median 8 s 95th percentile 16 s Longest 50 s", page)

    def test_failures_before_the_period_do_not_inflate_the_failure_rate(self):
        count_attempts(TASK, failed=1, dead=1, at=hours_ago(30))
        finished("dead", ago=30 * 3600)
        count_attempts(TASK, done=[1] * 4)
        self.assertIn("Failure rate 0% day before: 100%", text(self.client.get(PAGE)))

    @tag("lengthy")
    def test_figures_stand_beside_those_of_the_period_before(self):
        count_attempts(TASK, done=[1] * 12_000, at=hours_ago(30))
        count_attempts(TASK, done=[4] * 12_000)
        self.assertIn("Median 4 s day before: 1 s", text(self.client.get(PAGE)))
        self.assertIn("12,000 0% 4 s was 1 s", text(self.client.get(LIST)))

    def test_list_ignores_a_change_of_the_median_by_one_bucket(self):
        count_attempts(TASK, done=[0.031] * 10, at=hours_ago(30))
        count_attempts(TASK, done=[0.039] * 10)
        self.assertNotContains(self.client.get(LIST), "was 31")

    def test_list_highlights_only_a_high_failure_rate(self):
        count_attempts(TASK, done=[1] * 63, failed=37)
        count_attempts("other.task", done=[1] * 99, failed=1)
        found = re.findall('<strong class="nobroker-bad">(.*?)<', self.client.get(LIST).text)
        self.assertEqual(found, ["37%"])

    @tag("lengthy")
    def test_sums_are_not_compared_with_a_partly_counted_period(self):
        count_attempts(TASK, done=[1] * 10, at=hours_ago(26))
        count_attempts(TASK, done=[4] * 100)
        page = text(self.client.get(PAGE))
        self.assertIn("Done 100 Failed attempts", page)
        self.assertIn("Median 4 s day before: 1 s", page)
        TaskTotal.objects.update(since=hours_ago(49))
        self.assertIn("Done 100 day before: 10 ", text(self.client.get(PAGE)))

    @tag("lengthy")
    def test_page_says_since_when_it_has_figures(self):
        finished()
        self.assertContains(self.client.get(PAGE), "No attempts have been counted yet.")
        count_attempts(TASK, done=[1], at=(first := hours_ago(2)))
        page = self.client.get(PAGE)
        self.assertContains(page, f"Attempts since {instant(first.replace(second=0))}")
        self.assertNotContains(page, "day before")
        # The chart has no empty interval from before that.
        self.assertEqual(page.context["charts"][0].series[0].values[0], 1)

    @tag("lengthy")
    @mock.patch.object(scanning, "LOOKED_THROUGH", 2)
    def test_capped_count_of_jobs_is_marked(self):
        for ago in range(5):
            finished("dead", ago=ago)
        page = self.client.get(PAGE)
        self.assertIn("Running 0 Dead 2+", text(page))
        self.assertIn("Dead 5 ", text(self.client.get(PAGE + page.context["url_of_all"])))

    @mock.patch.object(scanning, "LOOKED_THROUGH", 2)
    def test_jobs_behind_newer_ones_are_not_counted_as_none(self):
        oldest = finished("dead", ago=9)
        for _ in range(2):
            finished("dead", task="shop.flood")
        page = self.client.get(PAGE)
        self.assertIn("Dead ? ", text(page))
        url = unescape(re.search(r'href="([^"]*deadletter[^"]*)">\?<', page.text)[1])
        self.assertEqual(
            [job.pk for job in self.client.get(url).context["cl"].result_list], [oldest.pk]
        )

    @mock.patch.object(TaskTotal, "MOST", 1)
    def test_task_without_counters_of_its_own_shows_no_zeros(self):
        count_attempts("another.task", TASK, failed=1)
        self.assertRegex(text(self.client.get(PAGE)), "“.others.”.*Failed attempts – ")

    @tag("lengthy")
    def test_charts_show_a_slowdown_and_link_to_the_jobs_of_each_interval(self):
        old, new = finished(ago=50_000), finished(ran=3)
        finished(task="other.task")
        count_attempts(TASK, done=[1], at=old.finished_at)
        count_attempts(TASK, failed=3, dead=1, at=hours_ago(5))
        count_attempts(TASK, done=[3], at=new.finished_at)
        charts = self.client.get(PAGE).context["charts"]
        drawn = [list(filter(None, one.values)) for chart in charts for one in chart.series]
        self.assertEqual(drawn, [[1, 1], [2], [1], [1, 3], [1, 3]])
        urls = map(unescape, re.findall('href="(.*?)"', charts[2].drawing))
        lists = [self.client.get(url).context["cl"].result_list for url in urls]
        self.assertEqual(lists, [[old], [new]])

    @tag("lengthy")
    def test_handler_links_to_the_jobs_of_all_its_queues(self):
        jobs = [Queue(name).enqueue(1) for name in "abc"]
        for queues in ("a", "ab"):
            with self.settings(NOBROKER={"QUEUES": {one: {"HANDLER": TASK} for one in queues}}):
                [row] = self.client.get(LIST).context["rows"]
                ready = row["jobs"][0]
                listed = self.client.get(ready.number.url).context["cl"]
            self.assertEqual(ready.text, str(len(queues)))
            self.assertCountEqual(listed.result_list, jobs[: len(queues)])

    @override_settings(NOBROKER={"QUEUES": {"payroll": {"HANDLER": TASK}}})
    def test_narrowed_admin_does_not_reveal_handlers(self):
        count_attempts(TASK, failed=1)
        self.assertContains(self.client.get(LIST), PAGE)
        own = Job.objects.using("default").filter(queue="mail")
        with mock.patch.object(JobAdmin, "get_queryset", return_value=own):
            self.assertNotContains(self.client.get(LIST), PAGE)
            self.assertEqual(self.client.get(PAGE).status_code, 404)

    def test_five_slowest_jobs_are_listed_masked_and_escaped(self):
        jobs = {seconds: finished(ran=seconds) for seconds in (3, 6, 1, 5, 2, 4)}
        Job.objects.update(payload_text='{"token": "hunter2", "a": "<script>alert"}', subject=EVIL)
        page = self.client.get(PAGE)
        slowest = [row["job"] for row in page.context["slowest"]]
        self.assertEqual(slowest, [jobs[seconds] for seconds in (6, 5, 4, 3, 2)])
        self.assertNotContains(page, "hunter2")
        self.assertNotContains(page, "<script>alert")

    @tag("exhaustive")
    def test_period_applies_to_the_total_run_time_and_the_links(self):
        for hours in (200, 30, 2, 0):
            count_attempts(TASK, done=[2], at=hours_ago(hours))
        for period, count in {"hour": 1, "day": 2, "week": 3, "unknown": 2}.items():
            [row] = self.client.get(LIST, {"period": period}).context["rows"]
            self.assertEqual(row["total"]["text"], f"{2 * count} s")
            self.assertIn(f"Done {count} ", text(self.client.get(row["url"])))

    @tag("exhaustive")
    def test_unusual_task_names_are_escaped_and_linked(self):
        for name in (EVIL, "a/history", "a\nb"):
            count_attempts(name, done=[1])
        rows = self.client.get(LIST).context["rows"]
        self.assertEqual(len(rows), 3)
        for row in rows:
            page = self.client.get(row["url"])
            self.assertIn("Done 1", text(page))
            self.assertNotContains(page, "<script>alert")
        self.assertEqual(self.client.get(PAGE).status_code, 404)
        self.assertEqual(self.client.get(f"{LIST}%00/").status_code, 404)

    def test_permission_is_required(self):
        self.client.force_login(staff("retry_job", name="other"))
        for url in (LIST, PAGE):
            self.assertEqual(self.client.get(url).status_code, 403)
