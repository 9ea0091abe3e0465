"""Pages refresh in place under a strict CSP, and keep what the user was doing."""

from django.contrib.sessions.models import Session

from django_nobroker import Batch, Queue
from django_nobroker.models import Job, WorkerProcess
from tests.support.rows import alter

from .stage import BrowserTestCase, root


class LiveTests(BrowserTestCase):
    def setUp(self):
        super().setUp()
        self.mail = Queue("mail")
        self.job = self.mail.enqueue({"to": "ann"})

    def visit(self, name, *args):
        return self.open(f"nobroker_{name}", *args, user=root())

    def test_job_page_follows_a_job_to_its_end(self):
        self.mail.nack(self.mail.lease_one(), error=ValueError("first try"), delay=0)
        job = self.mail.lease_one()
        page = self.visit("job_change", job.pk)
        page.get_by_role("region", name="Timeline").get_by_text("Traceback", exact=True).click()
        page.get_by_role("region", name="Payload").get_by_text('"ann"').select_text()
        alter(job, progress=0.4, progress_note="<b>row 40</b>")
        self.see(page.locator(".nobroker-state")).to_contain_text("40% <b>row 40</b>")
        self.mail.ack(job)
        self.see(page.locator(".nobroker-badge")).to_have_text("Done")
        self.see(page.get_by_label("Refresh automatically")).to_be_hidden()
        self.see(page.locator("details[open]")).to_have_count(1)
        self.assertIn('"ann"', page.evaluate("getSelection().toString()"))
        page.get_by_role("button", name="Discard").click()
        self.see(page.get_by_text("Discard the job?")).to_be_visible()

    def test_typed_text_and_focus_survive(self):
        page = self.visit("job_change", self.job.pk)
        field = page.get_by_label("Priority")
        field.fill("42")
        self.mail.nack(self.mail.lease_one(), error=ValueError("no"), delay=600)
        self.see(page.get_by_role("button", name="Run now")).to_be_visible()
        self.see(field).to_have_value("42")
        self.see(field).to_be_focused()

    def test_job_list_keeps_its_rows_and_the_selection(self):
        page = self.visit("job_changelist")
        page.locator(".action-select").check()
        page.locator("select[name=action]").select_option("cancel")
        alter(self.mail.lease_one(), progress=0.7)
        self.mail.enqueue("newer")
        self.see(page.locator(".field-shown_state")).to_have_text("Running 70%")
        page.locator("button[name=index]").click()
        page.get_by_role("button", name="Cancel the job").click()
        self.see(page.get_by_text(f"Job #{self.job.pk} was cancelled.")).to_be_visible()
        self.assertEqual(Job.objects.get(state="cancelled"), self.job)

    def test_focused_button_stays_with_its_queue_when_one_is_added(self):
        page = self.visit("queuecontrol_changelist")
        page.get_by_role("button", name="Pause mail").focus()
        Queue("alpha").enqueue(1)
        self.see(page.get_by_role("button", name="Pause alpha")).to_be_visible()
        page.keyboard.press("Enter")
        self.see(page.get_by_text("The queue mail is paused.")).to_be_visible()

    def test_new_worker_appears_and_links_to_its_jobs(self):
        page = self.visit("workerprocess_changelist")
        WorkerProcess.objects.create(identity=self.mail.lease_one().leased_by, queues="*")
        self.mail.enqueue("other")
        alter(self.mail.lease_one(), leased_by="another worker")
        page.get_by_role("link", name="1 of 1", exact=True).click()
        self.see(page.locator(".field-job")).to_have_text([f"#{self.job.pk}"])

    def test_refresh_resumes_after_an_outage_and_warns_after_logout(self):
        page = self.visit("queuecontrol_change", "mail")
        warning = page.get_by_text("Refresh failed.")
        page.context.set_offline(True)
        self.see(warning).to_be_visible()
        page.context.set_offline(False)
        self.see(warning).to_be_hidden()
        self.faults[:] = [fault for fault in self.faults if "DISCONNECTED" not in fault]
        Session.objects.all().delete()
        self.see(warning).to_be_in_viewport()

    def test_batch_progress_moves(self):
        queue = Queue("import")
        with Batch() as batch:
            job, _ = queue.enqueue_many([1, 2], batch=batch)
        page = self.visit("job_change", job.pk)
        page.locator(".nobroker-facts a[href*=batch]").first.click()
        bar = page.locator(".nobroker-batch-progress .nobroker-bar")
        self.see(bar).to_have_attribute("aria-label", "2 waiting")
        queue.ack(queue.lease_one())
        self.see(bar).to_have_attribute("aria-label", "1 done, 1 waiting")
