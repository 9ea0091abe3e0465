"""Pages say what is true while a real worker runs, and a double click acts once."""

import threading

from django_nobroker import Job, schedule, task
from django_nobroker.models import Schedule
from tests.support.work import DEADLINE, Background, worker

from .stage import BrowserTestCase, root

may_return = {name: threading.Event() for name in ("stopped", "other")}


@task
def compute(name):
    may_return[name].wait(DEADLINE)


class TruthTests(BrowserTestCase):
    def test_job_on_a_thread_is_stopping_until_its_function_returns(self):
        for event in may_return.values():
            event.clear()
        stopped, _ = (compute.enqueue(name) for name in may_return)
        with Background(worker(burst=False, concurrency=2)):
            self.wait_for(lambda: self.states() == {"leased": 2}, "both jobs to start")
            page = self.open("nobroker_job_change", stopped.id, user=root())
            page.get_by_role("button", name="Cancel and stop").click()
            self.see(page.get_by_text("The worker runs several jobs at once")).to_be_visible()
            page.get_by_role("button", name="Cancel and stop the job").click()
            self.see(page.get_by_text("The job is stopping")).to_be_visible()
            self.see(page.get_by_role("link", name="Stopping 1")).to_be_visible()
            self.see(page.get_by_text("Terminated")).to_have_count(0)
            self.see(page.get_by_role("button", name="Retry")).to_have_count(0)
            may_return["stopped"].set()
            self.see(page.get_by_role("button", name="Retry")).to_be_visible()
            self.see(page.get_by_text("The job is stopping")).to_have_count(0)
            self.see(page.get_by_role("link", name="Stopping")).to_have_count(0)
            may_return["other"].set()
            self.wait_for(lambda: self.states() == {"cancelled": 1, "done": 1}, "the other job")

    def test_double_click_runs_a_schedule_once(self):
        schedule("report", compute, args=["other"], every=3600, overlap=True)
        page = self.open("nobroker_schedule_changelist", user=root())
        page.locator(".action-select").check()
        page.locator("select[name=action]").select_option("run_now")
        page.locator("button[name=index]").dblclick()
        self.see(page.get_by_text("Enqueued: report.")).to_be_visible()
        self.assertEqual(Job.objects.count(), 1)

    def test_double_click_adds_a_schedule_once(self):
        page = self.open("nobroker_schedule_add", user=root())
        fields = {"name": "report", "task": compute.module_path, "every": "3600"}
        for name, text in {**fields, "payload_text": '{"args": ["other"]}'}.items():
            page.locator(f"#id_{name}").fill(text)
        page.locator("[name=_save]").dblclick()
        self.see(page.get_by_text("was added successfully")).to_be_visible()
        self.assertEqual(Schedule.objects.count(), 1)
