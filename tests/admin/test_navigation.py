"""The bar of counts and the breadcrumbs, also with a project's own classes and templates."""

from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from django.conf import settings
from django.contrib import admin
from django.test import override_settings, tag
from django.urls import path

from django_nobroker import Queue
from django_nobroker.admin import DeadLetterAdmin, JobAdmin
from django_nobroker.models import DeadLetter, Job
from django_nobroker.reports.jobs import counts
from tests.support.admin_pages import CAUSES, JOBS, LETTERS, PageTestCase
from tests.support.failures import bury, wrapped


def figures(page):
    return {tab.name: tab.total.text for tab in page.context["nobroker_bar"].states if tab.total}


class BarTests(PageTestCase):
    def setUp(self):
        super().setUp()
        self.letter = bury(wrapped, "down", task="shop.pay")
        queue = Queue("sync")
        queue.enqueue_many(range(4))
        running, done, late, due = queue.lease(4)
        queue.ack(done)
        queue.nack(late, error=OSError(), delay=3600)
        queue.nack(due, error=OSError(), delay=0)
        queue.enqueue(1, after=running)
        queue.enqueue_many(range(3), delay=3600)
        Queue("bulk").enqueue_many(range(6))
        self.expected = {"ready": "6", "scheduled": "3", "retrying": "2", "blocked": "1"}
        self.expected |= {
            "running": "1",
            "done": "1",
            "dead": "1",
            "cancelled": "0",
            "stopping": "0",
        }

    @tag("exhaustive")
    def test_each_count_is_that_of_the_page_that_it_opens(self):
        page = self.client.get(JOBS)
        self.assertEqual(figures(page), self.expected)
        for tab in page.context["nobroker_bar"].states[1:]:
            with self.subTest(tab.name):
                opened = self.client.get(tab.url).context_data
                count = opened["whole"] if "whole" in opened else opened["cl"].result_count
                self.assertEqual(
                    (count, opened["nobroker_bar"].current), (tab.total.jobs, tab.name)
                )

    @tag("lengthy")
    @mock.patch.object(counts, "MOST", 5)
    def test_backlog_is_capped_and_does_not_hide_the_other_states(self):
        page = self.client.get(JOBS)
        self.assertEqual(figures(page), self.expected | {"ready": "5+"})
        self.assertContains(page, "Not all jobs were counted.", count=1)

    @tag("lengthy")
    @mock.patch.object(counts, "MOST", 2)
    @mock.patch.object(counts, "MOST_DEAD", 1)
    def test_every_count_that_may_be_incomplete_says_so(self):
        bury(wrapped, "down")
        found = figures(self.client.get(JOBS))
        capped = {name for name, figure in found.items() if figure.endswith("+")}
        self.assertEqual(capped, {"ready", "scheduled", "retrying", "dead"})

    @tag("lengthy")
    def test_bar_is_on_djangos_own_pages_too(self):
        for url in ("schedule/", "schedule/add/", f"job/{self.letter.pk}/history/"):
            with self.subTest(url):
                page = self.client.get(f"/admin/nobroker/{url}")
                self.assertContains(page, "nobroker-count-dead", count=1)

    def test_user_who_may_not_view_jobs_sees_no_counts(self):
        self.log_in_with("add_schedule")
        self.assertNotContains(self.client.get("/admin/nobroker/schedule/add/"), "nobroker-count")

    def test_breadcrumbs_and_title_of_a_job(self):
        page = self.client.get(f"{JOBS}{self.letter.pk}/change/")
        crumbs = page.text.partition('class="breadcrumbs')[2].partition("</nav>")[0]
        self.assertRegex(crumbs, r"(?s)Home.*Background jobs.*Dead letters.*shop\.pay, job \d+")


class OnlyOrders:
    def get_queryset(self, request):
        return super().get_queryset(request).filter(queue="orders")

    def tools(self):
        return [("/runbook/", "Runbook"), *super().tools()]


class OwnJobs(OnlyOrders, JobAdmin):
    pass


class OwnLetters(OnlyOrders, DeadLetterAdmin):
    pass


site = admin.AdminSite(name="own")
site.register(Job, OwnJobs)
site.register(DeadLetter, OwnLetters)
urlpatterns = [path("admin/", site.urls)]


@tag("exhaustive", "pages")
@override_settings(ROOT_URLCONF=__name__)
class SubclassTests(PageTestCase):
    @mock.patch.object(counts, "MOST", 2)
    def test_counts_and_causes_cover_only_its_queryset(self):
        bury(wrapped, "down")
        bury(wrapped, "private", queue="payroll")
        Queue("orders").enqueue_many(range(3))
        Queue("payroll").enqueue(1, delay=3600)
        page = self.client.get(CAUSES)
        self.assertEqual([figures(page)[name] for name in ("dead", "scheduled")], ["1", "?"])
        self.assertNotContains(page, "payroll")

    @tag("exhaustive")
    def test_own_links_and_templates_are_shown(self):
        job = bury(wrapped, "down")
        self.assertContains(self.client.get(LETTERS), "Runbook")
        root = self.enterContext(TemporaryDirectory())
        (folder := Path(root, "admin", "nobroker")).mkdir(parents=True)
        templates = deepcopy(settings.TEMPLATES)
        templates[0]["DIRS"] = [root]
        for name, block, url in (
            ("job_list", "content", LETTERS),
            ("dead_groups", "summary", CAUSES),
            ("job", "about", f"{JOBS}{job.pk}/change/"),
        ):
            (folder / f"{name}.html").write_text(
                f'{{% extends "admin/nobroker/{name}.html" %}}{{% block {block} %}}'
                "Call Kim. {{ block.super }}{% endblock %}"
            )
            with self.subTest(name), override_settings(TEMPLATES=templates):
                for text in ("Call Kim.", "OSError: down", "nobroker-count-dead"):
                    self.assertContains(self.client.get(url), text)

    def test_sidebar_has_only_a_projects_own_filters(self):
        bury(wrapped, "down")
        self.assertNotContains(self.client.get(JOBS), 'id="changelist-filter"')
        with mock.patch.object(OwnJobs, "list_filter", (*JobAdmin.list_filter, "priority")):
            page = self.client.get(JOBS)
        self.assertContains(page, "By priority")
        self.assertNotContains(page, "By state")
        self.assertContains(page, 'name="q"', count=1)

    def test_tasks_with_the_same_name_are_listed_with_their_modules(self):
        for task in ("shop.sync", "crm.sync", "shop.pay"):
            bury(wrapped, "down", task=task)
        for name in ("shop.sync", "crm.sync", "pay"):
            self.assertContains(self.client.get(JOBS), f">{name}</span>")
