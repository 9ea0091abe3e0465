"""An outdated page or an expired login changes nothing, and says so."""

import re
from html import unescape

from django.contrib.admin.utils import quote
from django.test import tag

from django_nobroker import Limit, Queue, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import BLOCKED_TIME, KeyControl, QueueControl
from django_nobroker.reports.gates import Gate
from django_nobroker.reports.task_controls import held_tasks
from django_nobroker.transitions.gates.controls import change_keys
from tests.support.admin_pages import JOBS, PageTestCase
from tests.task_samples import add

TASK = f"{JOBS}tasks/{quote(add.module_path)}/"
KEY = f"{JOBS}gates/{Gate('limit:erp').slug}/"
QUEUE, OVERVIEW = "/admin/nobroker/queuecontrol/mail/change/", f"{JOBS}overview/"
CHANGED = "changed in the meantime"


class StalenessTests(PageTestCase):
    def submit(self, page, label, **typed):
        """Press the button with this label."""
        forms = re.findall(r'<form method="post".*?</form>', page.text, re.DOTALL)
        form = next(form for form in forms if re.search(f">{label}<", form))
        other_buttons = rf"<button [^>]*>(?!{label}<)"
        fields = dict(re.findall(r'name="(\w+)" value="(.*?)"', re.sub(other_buttons, "", form)))
        url = unescape(re.search(r' action="(.*?)"', form)[1])
        return self.client.post(url, fields | typed, follow=True)

    @tag("lengthy")
    def test_throttle_from_an_old_page_keeps_a_colleagues_pause(self):
        old = self.client.get(TASK)
        transitions.pause_task("default", add, by="bob")
        answer = self.submit(old, "Throttle", count=2)
        self.assertContains(answer, CHANGED)
        self.assertTrue(held_tasks("default")[add.module_path].is_paused)
        self.assertContains(self.submit(answer, "Throttle", count=2), "Throttled to 2")

    @tag("lengthy")
    def test_old_page_of_a_queue_keeps_a_newer_pause(self):
        Queue("mail").pause(600)
        old = self.client.get(QUEUE)
        Queue("mail").pause()
        for label in ("Resume", "Set end"):
            self.assertContains(self.submit(old, label, seconds=5), CHANGED)
        self.assertContains(self.submit(old, "Resume"), CHANGED)
        self.assertIsNone(QueueControl.objects.get().paused_until)

    @tag("lengthy")
    def test_buttons_of_the_overview_apply_once(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        pauses = {
            "Resume fully": lambda seconds: transitions.pause_task("default", add, seconds),
            "Resume": lambda seconds: transitions.pause_key("default", "erp", seconds),
        }
        for label, pause in [*pauses.items(), ("Resume", Queue("mail").pause)]:
            with self.subTest(label):
                pause(600)
                old = self.client.get(OVERVIEW)
                pause(None)
                self.assertContains(self.submit(old, label), CHANGED)
                self.assertNotContains(self.submit(self.client.get(OVERVIEW), label), CHANGED)
                self.assertNotContains(self.client.get(OVERVIEW), ">Resume")

    @tag("lengthy")
    def test_key_that_jobs_keep_pausing_can_be_paused(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        change_keys("default", ["limit:erp"], paused_until=Ahead(60), paused_by="job 1")
        old = self.client.get(KEY)
        change_keys("default", ["limit:erp"], paused_until=Ahead(90), paused_by="job 2")
        self.assertContains(self.submit(old, "Pause"), "Paused by root")
        self.assertContains(self.submit(old, "Resume now"), CHANGED)
        self.assertEqual(KeyControl.objects.get().paused_until, BLOCKED_TIME)

    @tag("lengthy")
    def test_queue_is_paused_for_a_while(self):
        page = self.submit(self.client.get(QUEUE), "Pause", seconds=600)
        self.assertContains(page, "The queue mail is paused for 10 min")
        self.assertContains(page, "It resumes at ")
        self.assertContains(self.submit(page, "Set end", seconds=-1), "The length of a pause")

    @tag("lengthy")
    def test_pause_takes_a_unit_and_refuses_other_text(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        for url in (TASK, KEY, QUEUE):
            with self.subTest(url):
                page = self.client.get(url)
                for typed in ({"seconds": "10 min"}, {"seconds": "10", "unit": "weeks"}):
                    self.assertContains(self.submit(page, "Pause", **typed), "choose its unit")
                self.assertContains(self.submit(page, "Pause", seconds=1.5, unit="h"), "1 h 30 min")

    @tag("lengthy")
    def test_end_of_a_pause_is_removed_only_by_its_own_button(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        for url in (TASK, KEY, QUEUE):
            with self.subTest(url):
                page = self.submit(self.client.get(url), "Pause", seconds=600)
                page = self.submit(page, "Set end", seconds="")
                self.assertContains(page, "Nothing was done. Enter the length")
                page = self.submit(page, "Remove end")
                self.assertContains(page, "Set end")
                self.assertNotContains(page, "Remove end")

    def test_resume_waits_for_a_typed_time(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        for url, label in ((TASK, "Resume fully"), (KEY, "Resume"), (QUEUE, "Resume")):
            with self.subTest(url):
                page = self.submit(self.client.get(url), "Pause")
                page = self.submit(page, label, seconds="soon")
                self.assertContains(page, "Nothing was done. Enter the length")
                page = self.submit(page, label, seconds=2, unit="h")
                self.assertContains(page, "aused for 2 h")
                self.assertContains(page, "Remove end")
                self.assertContains(self.submit(page, label, seconds=""), "Pause for")

    def test_resume_with_a_time_says_that_a_throttle_stays(self):
        stays = "After that, the task is throttled to 2 at a time."
        transitions.throttle_task("default", add, 2)
        transitions.pause_task("default", add)
        page = self.client.get(TASK)
        self.assertNotContains(page, stays)
        self.assertContains(self.submit(page, "Resume fully", seconds=600), stays)

    def test_new_end_keeps_who_has_paused_and_when(self):
        Queue().enqueue(None, limit=Limit(1, key="erp"))
        transitions.pause_task("default", add, by="bob")
        transitions.pause_key("default", "erp", by="bob")
        starts = KeyControl.objects.order_by("gate").values_list("paused_by", "used_at")
        before = [*starts]
        for url in (TASK, KEY):
            old = self.client.get(url)
            self.assertContains(old, "Resume in")
            self.assertContains(self.submit(old, "Set end", seconds=600), "Paused for 10 min")
            self.assertContains(self.submit(old, "Set end", seconds=5), CHANGED)
        self.assertEqual([*starts.all()], before)

    @tag("lengthy")
    def test_action_after_the_login_has_expired_says_so(self):
        page = self.client.get(TASK)
        self.client.logout()
        self.assertContains(self.submit(page, "Pause"), "Nothing was done because your login")
        self.assertEqual(held_tasks("default"), {})

    @tag("lengthy")
    def test_login_required_middleware_drops_the_action_and_leads_back_to_its_page(self):
        middleware = "django.contrib.auth.middleware.LoginRequiredMiddleware"
        self.enterContext(self.modify_settings(MIDDLEWARE={"append": middleware}))
        self.enterContext(self.settings(LOGIN_URL="admin:login"))
        for url in (TASK, QUEUE):
            with self.subTest(url):
                page = self.client.get(url)
                self.client.logout()
                login = self.submit(page, "Pause")
                self.client.force_login(page.wsgi_request.user)
                self.assertContains(self.client.get(login.context["next"], follow=True), ">Pause<")
        self.assertEqual((held_tasks("default"), QueueControl.objects.count()), ({}, 0))

    def test_unknown_task_has_no_page(self):
        self.assertEqual(self.client.get(f"{JOBS}tasks/no.such.task/").status_code, 404)
