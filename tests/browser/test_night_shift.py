"""What a person does at three in the morning: find what failed and why, and put it right."""

from django.test import override_settings

from django_nobroker import Queue
from django_nobroker.models import Job, State
from tests.admin.letters import outage
from tests.support.admin.users import staff
from tests.support.failures import bury, in_task_group

from . import handlers, night
from .stage import PHONE, BrowserTestCase, root


@override_settings(NOBROKER=night.NOBROKER)
class NightShiftTests(BrowserTestCase):
    def work(self):
        """Start a worker on the jobs of this test."""
        path = f"{handlers.__name__}:{handlers.send_mail.__name__}"
        worker = self.start("worker", "-m", "django", "nobroker_work", path)
        self.wait_until_said(worker, "Ctrl-C stops it")

    def press(self, page, name):
        """Press the button that begins so."""
        page.get_by_role("button", name=name).first.click()

    def test_dead_letter_is_corrected_and_finished_by_a_worker(self):
        root()
        good, wrong = ({"to": to, "mail": "welcome"} for to in ("kim@example.org", "kim@example"))
        Queue("emails", max_attempts=1).enqueue_many([good, wrong])
        self.work()
        self.wait_for_states(done=1, dead=1)

        page = self.open()
        page.get_by_label("Username").fill("ann")
        page.get_by_label("Password").fill("a password for Ann")
        self.press(page, "Log in")
        page.get_by_role("link", name="Dead letters").first.click()
        page.get_by_role("link", name="By cause", exact=True).click()
        page.get_by_role("link", name="ValueError", exact=True).click()
        letter = Job.objects.dead().get()
        page.get_by_role("link", name=f"#{letter.pk}", exact=True).click()
        self.see(page.get_by_text("no such address").first).to_be_visible()

        self.press(page, "Edit payload")
        field = page.get_by_label("Payload as JSON")
        field.fill(field.input_value().replace("kim@example", "kim@example.org"))
        self.press(page, "Preview changes")
        self.see(page.locator("ins")).to_contain_text('"kim@example.org"')
        self.press(page, "Save and retry")
        self.see(page.get_by_text("Payload edited and job retried").first).to_be_visible()

        self.wait_for_states(done=2)
        page.reload()
        self.see(page.get_by_label("State", exact=True)).to_contain_text("Done")

    def test_only_matching_dead_letters_are_retried(self):
        dead = {"state": State.DEAD, "payload_text": "{}", "finished_at": "2026-01-31T03:00Z"}
        Job.objects.bulk_create(
            Job(queue=queue, **dead)
            for queue, count in (("webhooks", 1_200), ("emails", 3))
            for _ in range(count)
        )
        page = self.open("nobroker_deadletter_changelist", user=root())
        page.locator("summary", has_text="Queue").click()
        page.get_by_role("link", name="webhooks").click()
        self.see(page.get_by_text("1,200 jobs", exact=True)).to_be_visible()
        self.press(page, "Retry all…")
        self.see(page.get_by_text("Retry 1,200 jobs?")).to_be_visible()
        self.press(page, "Retry 1,200 jobs")
        self.see(page.get_by_text("1,200 jobs are ready again.")).to_be_visible()
        self.assertEqual(self.states(), {"ready": 1_200, "dead": 3})
        self.assertEqual(set(Job.objects.dead().values_list("queue", flat=True)), {"emails"})

    def test_one_cause_is_retried_on_a_phone(self):
        _, unpaid = outage()
        user = staff("view_job", "retry_job")
        page = self.open("nobroker_deadletter_groups", user=user, viewport=PHONE)
        page.get_by_role("link", name="API returned 402").click()
        active = page.get_by_role("list", name="Active filters")
        self.see(active.get_by_text("API returned 402 for …")).to_be_in_viewport()
        menu = page.locator("summary", has_text="Queue")
        self.see(menu).to_be_in_viewport()
        menu.click()
        self.see(page.locator(".nobroker-menu[open] a").first).to_be_in_viewport()
        menu.click()

        page.get_by_role("link", name="By cause", exact=True).click()
        self.press(page, "Retry all… API returned 503")
        self.see(page.get_by_text("Retry 20 jobs?")).to_be_visible()
        self.press(page, "Retry 20 jobs")
        self.see(page.get_by_text("10 dead letters.")).to_be_visible()
        self.assertCountEqual(Job.objects.dead(), unpaid)

    def test_tonights_cause_is_understood_and_retried_without_scrolling(self):
        others = [bury(in_task_group, "down", hours_ago=720), bury(in_task_group, "unpaid")]
        for _ in range(3):
            bury(in_task_group, "down")
        page = self.open("nobroker_deadletter_groups", user=root())
        page.get_by_text("Time", exact=True).click()
        page.get_by_role("link", name="Last 12 hours").click()
        page.get_by_role("link", name="Newest job").first.click()
        self.see(page.locator("code", has_text="raise OSError(reason)")).to_be_in_viewport()
        self.see(page.get_by_role("button", name="Retry")).to_be_in_viewport()
        page.go_back()
        self.press(page, "Retry all… unhandled errors in a TaskGroup – OSError: down")
        self.see(page.get_by_text("Retry 3 jobs?")).to_be_visible()
        page.wait_for_load_state()
        self.press(page, "Retry 3 jobs")
        self.see(page.get_by_text("3 jobs are ready again.")).to_be_visible()
        self.assertCountEqual(Job.objects.dead(), others)
        page.go_back()
        self.see(page.get_by_role("link", name="OSError: unpaid")).to_be_visible()

    def test_double_click_submits_once(self):
        job = bury(in_task_group, "down")
        page = self.open("nobroker_job_change", job.pk, user=root())
        twice = """button => {
            const sent = [];
            addEventListener("submit", event => sent.push(!event.defaultPrevented));
            button.click();
            button.click();
            return sent;
        }"""
        self.assertEqual(page.get_by_role("button", name="Retry").evaluate(twice), [True, False])
        self.see(page.get_by_text("is ready again.")).to_be_visible()

    def test_first_screen_of_a_phone_has_a_whole_job(self):
        bury(in_task_group, "down")
        page = self.open("nobroker_deadletter_changelist", user=root(), viewport=PHONE)
        self.see(page.locator("#result_list tbody tr")).to_be_in_viewport(ratio=0.99)

    def test_menus_fit_a_narrow_window(self):
        bury(in_task_group, "down", task="shop.billing.tasks.send_the_monthly_invoice_reminder")
        page = self.open("nobroker_deadletter_changelist", user=root())
        menu = page.locator(".nobroker-menu", has=page.locator("summary", has_text="Task"))
        menu.locator("summary").click()
        for width in (390, 768, 900, 1024, 1280):
            page.set_viewport_size({"width": width, "height": 900})
            self.see(menu.locator("> div")).to_be_in_viewport(ratio=0.99)

    def test_a_queue_is_paused_and_resumed(self):
        emails, others = Queue("emails"), Queue("others")
        payload = {"to": "kim@example.org"}
        emails.enqueue(payload)
        self.work()
        self.wait_for_states(done=1)
        page = self.open("nobroker_queuecontrol_changelist", user=root())
        self.press(page, "Pause emails")
        self.see(page.get_by_text("The queue emails is paused").first).to_be_visible()

        def is_left_alone():
            waits, other = emails.enqueue(payload), others.enqueue(payload)
            self.wait_for(lambda: others.get(id=other.id).state == State.DONE, "the other queue")
            return emails.get(id=waits.id).state == State.READY

        self.wait_for(is_left_alone, "a job that nobody takes from the paused queue")
        self.press(page, "Resume emails")
        self.see(page.get_by_text("The queue emails was resumed.")).to_be_visible()
        self.wait_for(lambda: set(self.states()) == {State.DONE}, "the end of all jobs")

    def test_view_only_user_sees_no_buttons_and_is_refused(self):
        Queue("emails").enqueue({"to": "kim@example", "password": "pears"})
        job = Job.objects.get()
        Job.objects.update(state=State.DEAD, finished_at="2026-01-31T03:00Z")
        user = staff("view_job")
        page = self.open("nobroker_deadletter_changelist", user=user)
        self.see(page.get_by_role("heading", name="dead letter").first).to_be_visible()
        self.see(page.locator("option[value=export]")).to_have_count(1)
        self.see(page.locator("option[value=retry], option[value=discard]")).to_have_count(0)
        for name, *args in (
            ("nobroker_job_change", job.pk),
            ("nobroker_queuecontrol_changelist",),
            ("nobroker_queuecontrol_change", "emails"),
        ):
            page.goto(self.address(name, *args))
            self.see(page.locator("#content")).to_contain_text("emails")
            self.see(page.locator("#content button, #content input[type=submit]")).to_have_count(0)
            self.see(page.get_by_text("pears")).to_have_count(0)
        refused = page.request.get(self.address("nobroker_job_payload", job.pk))
        self.assertEqual(refused.status, 403)
