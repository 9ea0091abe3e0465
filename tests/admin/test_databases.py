"""The admin of a project with several job databases, whose IDs repeat."""

import re
from html import unescape
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.test import RequestFactory, TestCase, override_settings, tag
from django.urls import get_urlconf, reverse, set_script_prefix

from django_nobroker import Batch, Limit, Queue, views
from django_nobroker.db.clock import Now
from django_nobroker.models import Job, QueueControl, Schedule, WorkerProcess
from django_nobroker.reports.errors import causes
from testproject.shop.models import Order
from tests.support.admin.actions import AskingMixin
from tests.support.admin.failures import add_letters
from tests.support.admin.schedules import add, filled, with_handler
from tests.support.admin.users import schema, staff
from tests.support.ledger import BACKEND, LedgerMixin, with_database

from .letters import EVIL

MAIN = "/admin/nobroker/deadletter/"
LETTERS = "/admin/nobroker/deadletter/@ledger/"
JOB = "/admin/nobroker/job/@ledger/7/"


class DatabaseTests(LedgerMixin, AskingMixin, TestCase):
    def setUp(self):
        super().setUp()
        _, self.letter = add_letters()

    def both_states(self):
        return [[job.state for job in Job.objects.using(one)] for one in ("default", "ledger")]

    @tag("lengthy")
    def test_each_list_shows_its_database_and_links_to_the_other(self):
        for url, other, shown, hidden in (
            (MAIN, LETTERS, "default", "ledger"),
            (f"{LETTERS}groups/", f"{MAIN}groups/", "ledger", "default"),
        ):
            with self.subTest(url):
                page = self.client.get(url)
                self.assertContains(page, f"{shown}.Declined")
                self.assertNotContains(page, f"{hidden}.Declined")
                self.assertContains(page, f'<a href="{other}">{hidden}</a>', html=True)

    def test_calm_overview_says_that_it_covers_one_database(self):
        Job.objects.update(state="done")
        WorkerProcess.objects.create(identity="w", queues="*", concurrency=1)
        self.assertContains(self.client.get("/admin/nobroker/joboverview/"), "its own overview")

    def test_project_with_one_database_has_no_links(self):
        with override_settings(TASKS={"default": BACKEND}):
            self.assertNotContains(self.client.get(MAIN), "nobroker-databases")
            self.assertEqual(self.client.get(LETTERS).status_code, 404)

    @tag("exhaustive")
    @with_handler
    def test_every_link_and_form_stays_in_its_database(self):
        with Batch(using="ledger") as batch:
            Queue(using="ledger").enqueue(1, batch=batch, limit=Limit(1))
        self.client.post("/admin/nobroker/schedule/@ledger/add/", filled())
        self.client.post("/admin/nobroker/queuecontrol/@ledger/default/pause/")
        seen, waiting = set(), [LETTERS]
        while waiting:
            if (url := waiting.pop()) in seen:
                continue
            seen.add(url)
            with self.subTest(url):
                self.assertIn("/@ledger/", url)
                page = self.client.get(url, follow=True)
                self.assertEqual(page.status_code, 200)
                self.assertIn("/@ledger/", page.request["PATH_INFO"])
            text = re.sub(r'(?s)nobroker-databases".*?</details>', "", page.content.decode())
            waiting += map(unescape, re.findall(r'="(/admin/nobroker/\w[^"?#]*)', text))
        for part in ("7/history", "schedule/@ledger/sync/delete", "gates/", batch.id, "worker"):
            self.assertTrue(any(part in url for url in seen), part)
        self.assertIsNone(get_urlconf())

    def test_links_keep_the_script_prefix(self):
        set_script_prefix("/shop/")
        self.addCleanup(set_script_prefix, "/")
        self.assertContains(self.client.get(LETTERS), f'"/shop{JOB}change/?_changelist=deadletter"')

    def test_retry_changes_only_its_database(self):
        response = self.answer(self.ask("retry", [self.letter], LETTERS))
        self.assertEqual(response.url, LETTERS)
        self.assertEqual(self.both_states(), [["dead"], ["ready"]])

    @tag("lengthy")
    def test_discard_changes_only_its_database(self):
        self.answer(self.ask("discard", [self.letter], LETTERS, across=True))
        self.assertEqual(self.both_states(), [["dead"], []])

    @tag("exhaustive", "pages")
    @mock.patch.object(causes, "SAMPLE", 3)
    def test_cause_is_discarded_in_steps_only_in_its_database(self):
        for alias, statuses in (("default", (402, 503)), ("ledger", (503, 402))):
            jobs = Job.objects.using(alias)
            jobs.filter(pk=7).delete()
            for pk in range(10, 20):
                error = f"HTTP {statuses[pk % 2]}"
                jobs.create(
                    pk=pk, state="dead", finished_at=Now(), last_error=error, payload_text="1"
                )
        like = self.client.get("/admin/nobroker/job/@ledger/10/like/").url
        self.assertIn(LETTERS, like)
        page = self.ask("discard", [Job(pk=10)], like, across=True)
        while page.status_code == 200:
            page = self.answer(page)
        self.assertEqual([job.last_error for job in jobs.all()], ["HTTP 402"] * 5)
        self.assertEqual(Job.objects.count(), 10)

    @with_handler
    def test_queues_and_schedules_change_only_in_their_database(self):
        self.client.post("/admin/nobroker/queuecontrol/@ledger/default/pause/")
        self.assertEqual(QueueControl.objects.using("ledger").get().queue, "default")
        self.assertFalse(QueueControl.objects.exists())
        history = self.client.get("/admin/nobroker/queuecontrol/@ledger/default/history/")
        self.assertContains(history, "Paused.")
        add("sync")
        schedules = "/admin/nobroker/schedule/@ledger/"
        self.assertRedirects(self.client.post(f"{schedules}add/", filled()), schedules)
        self.assertTrue(Schedule.objects.using("ledger").exists())
        self.client.post(f"{schedules}sync/delete/", {"post": "yes"})
        self.assertFalse(Schedule.objects.using("ledger").exists())
        self.assertTrue(Schedule.objects.exists())

    @tag("exhaustive")
    def test_history_and_log_are_kept_apart(self):
        self.answer(self.ask("retry", [self.letter], LETTERS))
        entry = LogEntry.objects.get()
        self.assertRedirects(self.client.get(entry.get_admin_url()), f"{JOB}change/")
        what = entry.change_message.partition(". ")[0] + "."
        for url in (f"{JOB}history/", "/admin/nobroker/job/@ledger/log/"):
            with self.subTest(url):
                self.assertContains(self.client.get(url), what)
                self.assertNotContains(self.client.get(url.replace("@ledger/", "")), what)

    @tag("lengthy")
    def test_permissions_and_masking_are_the_same(self):
        self.assertContains(self.client.get(f"{JOB}change/"), "s3cret")
        self.client.force_login(staff("view_job"))
        self.assertNotContains(self.client.get(f"{JOB}change/"), "s3cret")
        for action in ("retry", "discard"):
            self.assertEqual(self.ask(action, [self.letter], LETTERS).status_code, 403)
        for url in (LETTERS, f"{MAIN}@nosuch/"):
            with self.subTest(url):
                self.client.force_login(staff(name=url))
                self.assertEqual(self.client.get(url).status_code, 403)
                self.client.logout()
                self.assertIn("/admin/login/", self.client.get(url).url)

    @schema("south")
    @override_settings(TENANT_APPS=["django_nobroker"])
    def test_tenant_with_its_own_table_has_no_access_to_other_databases(self):
        self.assertNotContains(self.client.get(MAIN), "ledger")
        self.assertEqual(self.client.get(LETTERS).status_code, 403)
        request = RequestFactory().get("/", {"database": "ledger"})
        request.user = User.objects.get()
        self.assertEqual(views.metrics(request).status_code, 401)

    def test_unknown_database_is_not_found(self):
        page = self.client.get(f"{MAIN}@{EVIL.replace('/', '')}/")
        self.assertContains(page, "No jobs are stored in a database named", status_code=404)
        self.assertNotContains(page, "<script>alert", status_code=404)

    @tag("exhaustive")
    def test_unusable_database_is_explained_and_the_others_work(self):
        for broken, alias, text in (
            (with_database("nosuch"), "nosuch", "doesn&#x27;t exist"),
            (self.third_database("."), "third", "unable to open database file"),
            (self.third_database("empty"), "third", "migrate --database third"),
        ):
            with self.subTest(text), broken:
                page = self.client.get(f"{MAIN}@{alias}/")
                self.assertContains(page, text, status_code=503)
                self.assertContains(page, f'href="{LETTERS}"', status_code=503)
                self.assertContains(self.client.get(LETTERS), "ledger.Declined")

    def test_related_jobs_link_to_the_other_databases(self):
        order = Order.objects.create(customer=User.objects.get())
        job = Queue("bookings", using="ledger").enqueue(1, subject=order)
        page = self.client.get(reverse("admin:shop_order_change", args=[order.pk]))
        [url] = re.findall(r'href="([^"]*@ledger[^"]*)"', page.content.decode())
        self.assertContains(self.client.get(url), f"/@ledger/{job.pk}/change/")
