"""The overview: what it reports, where its links lead, and who may see what."""

import html
import re
from datetime import UTC, datetime, timedelta
from itertools import product
from unittest import mock

from django.apps import apps
from django.contrib import admin
from django.test import override_settings, tag
from django.urls import path, reverse
from django.utils.html import strip_tags

from django_nobroker import Queue, transitions
from django_nobroker.admin import DeadLetterAdmin, JobAdmin, QueueControlAdmin, WorkerAdmin
from django_nobroker.db.clock import Ahead
from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.models import Attempt, Job, Minute, TaskTotal, WorkerProcess
from django_nobroker.reports.health import backlogs
from django_nobroker.reports.statistics import stats
from django_nobroker.sql import table_version
from tests.support.admin_pages import CAUSES, JOBS, RETRIES, PageTestCase
from tests.support.failures import bury, wrapped
from tests.support.reports import count_attempts, fail_jobs, minute

from .letters import EVIL

URL = reverse("admin:nobroker_joboverview_changelist")


def ago(minutes):
    return datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=minutes)


def backlog(queue="bulk", *, waited=400, per_minute=0):
    Queue(queue).enqueue_many(range(30))
    Queue(queue).jobs.update(available_at=Ahead(-waited))
    # Also the next minutes, in case one of them begins during the test.
    now = ago(0)
    for back in range(-5, 10) if per_minute else ():
        minute(queue, back, now=now, done=per_minute)


def add_worker():
    WorkerProcess.objects.create(identity="w", queues="*", concurrency=4, quiet_until=Ahead(900))


@tag("exhaustive")
class FindingTests(PageTestCase):
    def test_index_lists_the_overview_first(self):
        [app] = self.client.get("/admin/nobroker/").context["app_list"]
        self.assertEqual(app["models"][0]["admin_url"], URL)
        self.assertRegex(self.client.get(JOBS).text, f'nobroker-states">\n<a href="{URL}"')

    def test_empty_installation_says_how_to_start(self):
        for text in ("&quot;QUEUES&quot;: []", ".enqueue(", "manage.py nobroker_work"):
            self.assertContains(self.client.get(URL), text)

    def test_missing_migration_is_reported_without_reading_the_counters(self):
        fail_jobs("shop.pay")
        self.assertContains(self.client.get(URL), "Failing")
        with mock.patch.object(
            table_version, "version", side_effect=DatabaseNotReady("Run migrate.")
        ):
            page = self.client.get(URL)
        self.assertContains(page, "Run migrate.")
        self.assertNotContains(page, "Failing")

    def test_site_without_a_worker_is_not_called_healthy(self):
        Queue().enqueue(1, delay=3600)
        self.assertContains(self.client.get(URL), "No worker is online.")
        add_worker()
        WorkerProcess.objects.update(heartbeat_at=Ahead(-7200), quiet_until=None)
        page = self.client.get(URL)
        self.assertContains(page, "No worker is online.")
        self.assertNotContains(page, "No problems found.")

    def test_healthy_site_has_no_findings(self):
        add_worker()
        Queue().enqueue(1, delay=3600)
        count_attempts("shop.pay", done=[1] * 50, failed=1)
        page = self.client.get(URL)
        self.assertContains(page, "No problems found.")
        # The verdict ignores jobs that wait at a limit or a rate, so it must not deny them.
        self.assertContains(page, "no jobs are piling up for lack of workers")
        self.assertContains(page, "of 4 slots in use")

    def failing_rows(self, page=None):
        rows = (page or self.client.get(URL)).context["findings"]
        return [row for row in rows if row.label == "Failing"]

    def test_failing_task_has_its_start_its_error_and_a_link_to_its_jobs(self):
        start = ago(7)
        jobs = fail_jobs("shop.pay", count=19, at=start, attempts=2, last_error="OSError: down")
        bury(wrapped, "other")
        count_attempts("shop.pay", done=[1] * 50, at=ago(20))
        count_attempts("shop.pay", done=[1], at=start)
        row, *others = self.failing_rows()
        self.assertNotIn(row.finding.kind, [other.finding.kind for other in others])
        self.assertEqual(row.finding.since, start)
        self.assertIn("19 of 20 jobs failed", row.figure)
        self.assertIn("OSError down", strip_tags(row.detail))
        url = html.unescape(re.search('href="(.*?)"', row.figure)[1])
        self.assertEqual(self.listed(self.client.get(url)), {job.pk for job in jobs})

    def test_error_is_labelled_as_the_latest_and_links_to_the_causes(self):
        for is_dead, url in ((True, CAUSES), (False, RETRIES)):
            with self.subTest(url):
                Job.objects.all().delete()
                fail_jobs("shop.pay", count=9, dead=is_dead, last_error="OSError: down")
                fail_jobs("shop.pay", count=1, last_error="OSError: unpaid")
                fail_jobs("shop.mail", count=1, dead=is_dead, last_error="OSError: bounced")
                [row] = [row for row in self.failing_rows() if row.finding.task == "shop.pay"]
                self.assertIn("Latest: OSError unpaid", strip_tags(row.detail))
                link = re.search('href="([^"]*)">See the causes', row.detail)[1]
                causes = self.client.get(html.unescape(link))
                self.assertEqual(causes.wsgi_request.path, url)
                self.assertContains(causes, "down")
                self.assertNotContains(causes, "bounced")

    def test_user_who_may_not_see_dead_letters_gets_no_link_to_their_causes(self):
        fail_jobs("shop.pay")
        with mock.patch.object(DeadLetterAdmin, "has_view_permission", return_value=False):
            page = self.client.get(URL)
        self.assertContains(page, "Latest:")
        self.assertNotContains(page, CAUSES)

    def test_failing_has_one_colour_on_the_overview_and_among_the_queues(self):
        fail_jobs("shop.pay", count=19)
        Minute.objects.create(queue="default", minute=ago(1), failed=19)
        for url in (URL, reverse("admin:nobroker_queuecontrol_changelist")):
            with self.subTest(url):
                styles = {row.style for row in self.failing_rows(self.client.get(url))}
                self.assertEqual(styles, {"dead"})

    def test_page_counts_jobs_and_json_counts_attempts_whatever_their_age(self):
        for minutes in (0, 60, 120, 180, 240):
            fail_jobs("shop.pay", count=2, attempts=5, at=ago(minutes))
        [row] = self.failing_rows()
        self.assertIn("10 of 10 jobs failed", row.figure)
        figures = row.finding.as_dict()["figures"]
        self.assertEqual((figures["failed"], figures["attempts"]), (50, 50))

    def test_many_findings_of_a_kind_are_shown_on_request(self):
        fail_jobs(*(f"shop.pay{number}" for number in range(7)), dead=False)
        page = self.client.get(URL)
        self.assertContains(page, "2 similar findings")
        self.assertEqual(len(self.click(page, "Show more").context["findings"]), 7)

    def test_rows_keep_their_places_when_one_count_overtakes_another(self):
        fail_jobs("shop.mail", "shop.pay", at=ago(9))
        for task, minutes, count in (("shop.mail", 8, 1), ("shop.pay", 7, 5)):
            fail_jobs(task, count=count, at=ago(minutes))
            self.assertEqual([strip_tags(row.name) for row in self.failing_rows()], ["mail", "pay"])

    def test_old_failures_are_marked_and_do_not_displace_current_ones(self):
        fail_jobs(*(f"shop.bill{number}" for number in range(5)), count=9, at=ago(540))
        fail_jobs("shop.pay")
        page = self.client.get(URL)
        self.assertEqual(page.context["findings"][0].finding.task, "shop.pay")
        self.assertContains(page, "No failures in the last hour.", count=4)
        self.assertContains(page, '<a class="button" ', count=1)
        self.assertRegex(page.text, '<a class="button" [^>]+>Open dead letters')

    def test_page_of_a_failing_task_links_to_its_failed_jobs(self):
        job = bury(wrapped, "down", task="shop.pay")
        bury(wrapped, "other")
        count_attempts("shop.pay", failed=9)
        page = self.client.get(reverse("admin:nobroker_job_task", args=["shop.pay"]))
        self.assertEqual(self.listed(self.click(page, "Stored jobs that have failed")), {job.pk})

    def test_failing_task_with_only_dead_jobs_has_one_row_that_opens_them(self):
        fail_jobs("shop.pay", count=4)
        fail_jobs("shop.mail", at=ago(50 * 60))
        page = self.client.get(URL)
        failing, other = page.context["findings"]
        self.assertEqual((other.label, other.finding.task), ("Dead letters", "shop.mail"))
        self.assertIn("4 dead letters", failing.detail)
        labels = [button.label for button in failing.buttons]
        self.assertEqual(labels, ["Open dead letters", "Pause task"])
        self.assertContains(page, 'nobroker-quiet">Pause task', count=1)
        self.assertContains(self.click(page, "Open dead letters"), "4 dead letters.")

    def test_failing_task_with_a_retry_offers_a_pause_and_links_to_its_dead_letters(self):
        fail_jobs("shop.pay", count=4)
        fail_jobs("shop.pay", count=1, dead=False)
        page = self.client.get(URL)
        [row] = page.context["findings"]
        self.assertEqual(
            [button.label for button in row.buttons], ["Pause task", "Open dead letters"]
        )
        self.assertContains(page, 'class="button">Pause task', count=1)
        self.assertContains(self.click(page, "Open dead letters"), "4 dead letters.")

    def test_failing_task_does_not_name_dead_letters_that_are_hidden(self):
        fail_jobs("shop.pay")
        with mock.patch.object(DeadLetterAdmin, "has_view_permission", return_value=False):
            [row] = self.client.get(URL).context["findings"]
        self.assertNotIn("died", row.detail)
        self.assertEqual([button.label for button in row.buttons], ["Pause task"])

    def test_backlog_recommends_workers_and_explains_a_throttle_only_if_it_offers_one(self):
        add_worker()
        backlog()
        self.assertNotIn("throttle", self.assert_backlog("More workers").detail)
        Job.objects.update(task="shop.flood")
        self.assert_backlog("A throttle only helps other tasks.")

    def test_dead_letters_are_noted_for_a_week(self):
        for hours in (6, 160, 170):
            bury(wrapped, "down", task="shop.pay", hours_ago=hours)
        self.assertContains(self.client.get(URL), "2 dead letters from the last week")

    def test_backlog_names_a_task_only_if_most_jobs_have_it(self):
        add_worker()
        backlog()
        ids = list(Job.objects.values_list("pk", flat=True))
        for count in (15, 16):
            Job.objects.filter(pk__in=ids[-count:]).update(task="shop.flood")
            self.assertEqual("flood" in self.client.get(URL).text, count == 16)

    def test_backlog_of_a_paused_task_has_no_button_that_would_end_the_pause(self):
        add_worker()
        backlog()
        Job.objects.update(task="shop.flood")
        self.assertContains(self.client.get(URL), "Throttle task")
        transitions.pause_task("default", "shop.flood")
        self.assertNotContains(self.client.get(URL), "Throttle task")

    def test_queue_is_named_only_for_jobs_without_a_task(self):
        Minute.objects.create(queue="images", minute=ago(2), done=5, failed=20)
        fail_jobs("shop.resize", count=20, queue="images")
        self.assertEqual([strip_tags(row.name) for row in self.failing_rows()], ["resize"])

    def test_failing_task_does_not_hide_another_failing_queue(self):
        fail_jobs("shop.nightly", count=50, at=ago(600))
        fail_jobs("shop.pay", count=30, queue="orders")
        fail_jobs("", count=20, queue="images", at=ago(2))
        Minute.objects.create(queue="orders", minute=ago(2), failed=30)
        Minute.objects.create(queue="images", minute=ago(2), done=5, failed=20)
        names = [strip_tags(row.name) for row in self.failing_rows()]
        self.assertEqual(names, ["pay", "nightly", "images"])

    @override_settings(NOBROKER={"KEEP_DEAD": 0})
    def test_deleted_deaths_of_uncounted_tasks_link_to_no_list(self):
        counted = minute("orders", 180, failed=9, dead=9)
        count_attempts(TaskTotal.OTHERS, failed=9, dead=9, at=counted.minute)
        [row] = self.client.get(URL).context["findings"]
        self.assertRegex(row.figure, "^9 of 9 jobs failed")

    def test_older_slowdown_is_dated_to_the_hour(self):
        count_attempts(EVIL, done=[1] * 20, at=ago(600))
        count_attempts(EVIL, done=[3] * 20, at=(start := ago(300)))
        page = self.client.get(URL)
        self.assertEqual(page.context["findings"][0].finding.since, start.replace(minute=0))
        for text in ("rose from 1 s to 3 s", "since about"):
            self.assertContains(page, text)
        self.assertNotContains(page, "<script>alert")

    def test_start_before_the_last_day_is_not_dated(self):
        fail_jobs("shop.pay", attempts=2, dead=False, at=ago(30 * 60))
        Attempt.objects.filter(number=2).update(ended_at=ago(5))
        count_attempts("shop.pay", failed=3, at=ago(5))
        self.assertContains(self.client.get(URL), "for a day or more")

    def test_backlog_has_an_estimate_only_while_it_moves(self):
        backlog()
        self.assert_backlog("No worker")
        Job.objects.all().delete()
        backlog(per_minute=2)
        add_worker()
        self.assert_backlog("About 15 min of work, at 2.0 jobs a minute")
        with mock.patch.object(stats, "MOST", 20):
            self.assertIn("20+ jobs", self.assert_backlog("At least 10 min").figure)
        transitions.pause("default", "bulk", by=EVIL)
        self.assertEqual(self.assert_backlog("paused by ").label, "Paused")
        self.assertNotContains(self.client.get(URL), "<script>alert")

    @mock.patch.object(backlogs, "LEAST_JOBS", 10)
    @mock.patch.object(backlogs, "LEAST_SECONDS", 3600)
    def test_less_than_a_minute_of_work_is_no_backlog(self):
        add_worker()
        backlog("quick", waited=1, per_minute=90)
        backlog("slow", waited=1, per_minute=10)
        self.assertIn(">slow<", self.assert_backlog("About 3 min").name)

    def test_long_jobs_replace_the_estimate_once_no_others_finish(self):
        add_worker()
        backlog(per_minute=28)
        Queue("bulk").lease(3)
        running = Job.objects.filter(state="leased")
        running.update(leased_by="w", lease_expires_at=Ahead(900))
        self.assert_backlog("of work")
        running.update(leased_at=Ahead(-300))
        self.assert_backlog("of work")
        Minute.objects.filter(minute__gt=ago(4)).delete()
        self.assert_backlog("3 jobs have been running for")
        self.assertContains(self.client.get(URL), "<strong>3</strong> of 4 slots")

    @mock.patch.object(backlogs, "LEAST_JOBS", 10)
    @mock.patch.object(backlogs, "LEAST_SECONDS", 3600)
    def test_burst_on_an_idle_queue_has_no_estimate_at_first(self):
        add_worker()
        backlog(waited=20)
        Minute.objects.create(queue="bulk", minute=ago(0), done=5)
        self.assert_backlog("too early")

    def test_stalled_queue_has_no_estimate(self):
        backlog(waited=86_400)
        Job.objects.update(created_at=Ahead(-86_400))
        add_worker()
        self.assert_backlog("None has started")

    def assert_backlog(self, text):
        [row] = self.client.get(URL).context["findings"]
        self.assertIn(text, row.detail)
        return row

    def test_chart_sums_all_queues_and_links_to_the_failures(self):
        Queue().enqueue(1, delay=3600)
        start = ago(3)
        for queue in "ab":
            Minute.objects.create(queue=queue, minute=start, done=10, failed=3, dead=1)
        for period in ("hour", "day", EVIL):
            page = self.client.get(URL, {"period": period})
            self.assertRegex(
                page.text, "failed_before=[^>]*><rect.*?: dead 2, retried 4, done 20\\nClick"
            )


class OnlyOrders(JobAdmin):
    def get_queryset(self, request):
        return super().get_queryset(request).filter(queue="orders")


site = admin.AdminSite(name="own")
site.register(Job, OnlyOrders)
urlpatterns = [path("admin/", site.urls)]


class PermissionTests(PageTestCase):
    def test_overview_needs_the_permission_of_the_job_list(self):
        with mock.patch.object(JobAdmin, "has_view_permission", return_value=False):
            self.assert_refused()
        self.log_in_with("add_schedule")
        self.assert_refused()

    def assert_refused(self):
        for url in (URL, f"{JOBS}overview/"):
            self.assertEqual(self.client.get(url).status_code, 403)
        self.assertNotContains(self.client.get("/admin/"), "Overview")

    def test_index_hides_the_overview_with_the_job_list(self):
        with mock.patch.object(JobAdmin, "has_module_permission", return_value=False):
            self.assertNotContains(self.client.get("/admin/"), "Overview")

    @tag("exhaustive")
    def test_every_registered_model_has_a_list_and_an_add_url(self):
        models = apps.get_app_config("nobroker").get_models()
        for model, page in product(filter(admin.site.is_registered, models), ("changelist", "add")):
            with self.subTest(model=model.__name__, page=page):
                url = reverse(f"admin:nobroker_{model._meta.model_name}_{page}")
                self.assertIn(self.client.get(url, follow=True).status_code, (200, 403))

    @tag("exhaustive")
    def test_error_is_masked(self):
        bury(wrapped, "bad canary-1", task="shop.pay", payload={"password": "canary-1"})
        count_attempts("shop.pay", failed=9)
        self.assertContains(self.client.get(URL), "bad canary")
        self.log_in_with("view_job")
        self.assertNotContains(self.client.get(URL), "canary")

    @tag("exhaustive")
    def test_queues_and_workers_need_the_permission_of_their_pages(self):
        backlog("payroll")
        add_worker()
        for pages, text in ((QueueControlAdmin, "payroll"), (WorkerAdmin, "slots")):
            self.assertContains(self.client.get(URL), text)
            with mock.patch.object(pages, "has_view_permission", return_value=False):
                self.assertNotContains(self.client.get(URL), text)

    @tag("lengthy")
    def test_hidden_workers_are_not_counted(self):
        add_worker()
        self.assertEqual(self.client.get(URL).context["workers"]["online"], 1)
        visible = WorkerProcess.objects.using("default").filter(pk="other")
        with mock.patch.object(WorkerAdmin, "get_queryset", return_value=visible):
            self.assertEqual(self.client.get(URL).context["workers"]["online"], 0)

    @tag("exhaustive")
    @override_settings(NOBROKER={"QUEUES": {"hr": {"HANDLER": "hr.private_handler"}}})
    def test_narrowed_admin_shows_nothing_of_other_jobs(self):
        bury(wrapped, "private_error", task="shop.pay", queue="hr")
        fail_jobs("", queue="hr", dead=False)
        count_attempts("shop.pay", "hr.private_handler", failed=9)
        for text in ("private_error", "private_handler"):
            self.assertContains(self.client.get(URL), text)
            with override_settings(ROOT_URLCONF=__name__):
                self.assertNotContains(self.client.get(f"{JOBS}overview/"), text)
