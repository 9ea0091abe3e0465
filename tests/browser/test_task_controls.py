"""Pausing, throttling and resuming a task from its page, while two workers run."""

import threading

from django.apps import apps
from django.contrib.admin.utils import quote
from django.contrib.auth.management import create_permissions

from django_nobroker import Job, task, transitions
from tests.support.admin.users import staff
from tests.support.work import DEADLINE, Background, worker

from .stage import PHONE, BrowserTestCase, root

may_finish = threading.Event()


@task
def charge():
    may_finish.wait(DEADLINE)


@task
def mail():
    pass


class TaskControlTests(BrowserTestCase):
    def open_task(self, user):
        return self.open("nobroker_job_task", quote(charge.module_path), user=user, viewport=PHONE)

    def assert_running_under_traffic(self, count):
        charges = Job.objects.filter(task=charge.module_path)
        self.wait_for(lambda: charges.filter(state="leased").count() >= count, "charges to start")
        for _ in range(5):
            charge.enqueue()
            sent = Job.objects.filter(pk=mail.enqueue().id, state="done")
            self.wait_for(sent.exists, "a mail")
        self.wait_for(lambda: not charges.due().exists(), "charges to be held")
        self.assertEqual(charges.exclude(state="ready").count(), count)

    def test_pause_throttle_and_resume(self):
        may_finish.clear()
        page = self.open_task(root())
        page.get_by_role("button", name="Pause").click()
        self.see(page.get_by_text("The task was paused by ann")).to_be_visible()
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), PHONE["width"])
        first, second = (Background(worker(burst=False, concurrency=3)) for _ in range(2))
        with first, second:
            self.assert_running_under_traffic(0)
            page.get_by_label("Jobs at a time").fill("2")
            page.get_by_role("button", name="Throttle").click()
            self.assert_running_under_traffic(2)
            page.get_by_role("button", name="Resume").click()
            self.wait_for(lambda: self.states().get("leased", 0) > 2, "the throttle to end")
            may_finish.set()
            self.wait_for(lambda: self.states() == {"done": 20}, "all jobs")

    def test_resume_waits_for_a_typed_time(self):
        transitions.pause_task("default", charge, by="bob")
        page = self.open_task(root())
        page.get_by_label("Resume in").fill("10")
        page.get_by_role("button", name="Resume").click()
        self.see(page.get_by_text("Paused for 10 min")).to_be_visible()
        page.get_by_role("button", name="Resume").click()
        self.see(page.get_by_text("Resumed.")).to_be_visible()

    def test_viewer_has_no_controls(self):
        create_permissions(apps.get_app_config("nobroker"), verbosity=0)
        page = self.open_task(staff("view_job"))
        self.see(page.get_by_role("heading", name="Jobs now")).to_be_visible()
        self.see(page.locator("#content").get_by_role("button")).to_have_count(0)

    def test_page_shows_a_colleagues_pause_and_keeps_what_was_typed(self):
        page = self.open_task(root())
        page.get_by_label("Jobs at a time").fill("2")
        transitions.pause_task("default", charge, by="bob")
        self.see(page.get_by_text("The task was paused by bob")).to_be_visible()
        page.get_by_role("button", name="Throttle").click()
        self.see(page.get_by_text("Throttled to 2 at a time.")).to_be_visible()
