"""A click does what was aimed at, and typed text isn't lost."""

from django.contrib.sessions.models import Session

from django_nobroker import Queue, schedule, transitions
from django_nobroker.models import QueueControl, Schedule
from tests.task_samples import add

from .stage import PHONE, BrowserTestCase, root

LINES_OF_ZONE = """cell => {
    const text = cell.firstChild, range = new Range();
    range.setStart(text, text.data.indexOf("Johannesburg"));
    range.setEnd(text, text.length);
    return range.getClientRects().length;
}"""
TITLE_IS_OVERPRINTED = """() => {
    const range = new Range();
    const links = document.querySelector(".nobroker-pages").getBoundingClientRect();
    range.selectNodeContents(document.querySelector("#content h1"));
    return [...range.getClientRects()].some(
        line => line.right > links.left && line.bottom > links.top
    );
}"""


class ClickTests(BrowserTestCase):
    def test_second_click_after_the_reload_pauses_no_other_queue(self):
        for name in ("alpha", "beta"):
            Queue(name).enqueue(None)
        page = self.open("nobroker_queuecontrol_changelist", user=root())
        page.get_by_role("button", name="Pause beta").click()
        self.see(page.get_by_text("The queue beta is paused.")).to_be_visible()
        other = page.get_by_role("button", name="Pause alpha")
        other.hover()
        page.evaluate("addEventListener('submit', () => { window.sent = true; })")
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
        self.assertIsNone(page.evaluate("window.sent"))
        self.assertEqual([pause.queue for pause in QueueControl.objects.all()], ["beta"])
        other.click()
        self.see(page.get_by_text("The queue alpha is paused.")).to_be_visible()

    def test_page_after_the_login_says_that_nothing_was_done(self):
        add.enqueue(1, 2)
        page = self.open("nobroker_job_task", add.module_path, user=root())
        Session.objects.all().delete()
        page.get_by_role("button", name="Pause").click()
        page.get_by_label("Username").fill("ann")
        page.get_by_label("Password").fill("a password for Ann")
        page.get_by_role("button", name="Log in").click()
        self.see(page.get_by_role("button", name="Pause")).to_be_visible()
        self.see(page.get_by_text("Nothing was done because your login")).to_be_visible()

    def test_back_from_the_preview_keeps_the_text(self):
        page = self.open("nobroker_job_payload", Queue().enqueue(1).pk, user=root())
        page.get_by_label("Payload as JSON").fill('"typed"')
        page.get_by_role("button", name="Preview changes").click()
        self.see(page.get_by_text("Review changes")).to_be_visible()
        page.go_back()
        self.see(page.get_by_label("Payload as JSON")).to_have_value('"typed"')

    def test_reload_of_the_preview_keeps_the_text_and_the_time_limit(self):
        job = Queue().enqueue(1)
        page = self.open("nobroker_job_payload", job.pk, user=root())
        page.get_by_label("Payload as JSON").fill('"typed"')
        page.get_by_label("Time limit").fill("90")
        page.get_by_role("button", name="Preview changes").click()
        self.see(page.get_by_text("Review changes")).to_be_visible()
        page.reload()
        self.see(page.get_by_label("Payload as JSON")).to_have_value('"typed"')
        page.get_by_role("button", name="Preview changes").click()
        page.get_by_role("button", name="Save", exact=True).click()
        self.see(page.get_by_text("Payload edited.").first).to_be_visible()
        job.refresh_from_db()
        self.assertEqual((job.payload, job.timeout), ("typed", 90))

    def test_pause_with_a_typed_unit_is_refused(self):
        page = self.open("nobroker_queuecontrol_change", "mail", user=root())
        for typed, said in (("10 min", "choose its unit"), ("10", "is paused for 10 min")):
            page.get_by_label("Pause for").press_sequentially(typed)
            page.get_by_role("button", name="Pause").click()
            self.see(page.get_by_text(said)).to_be_visible()

    def test_long_title_leaves_room_for_the_links_beside_it(self):
        name = "reports-for-the-accounting-department-" + "x" * 25
        page = self.open("nobroker_queuecontrol_change", name, user=root())
        for width in (768, 1024, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            self.assertFalse(page.evaluate(TITLE_IS_OVERPRINTED), width)

    def test_links_in_large_text_stay_below_the_breadcrumbs(self):
        page = self.open("nobroker_queuecontrol_changelist", user=root())
        # As a browser's minimum font size does, this leaves 1rem as it is.
        page.locator(".nobroker-nav").evaluate("nav => nav.style.fontSize = '24px'")
        above, links = (
            page.locator(name).bounding_box() for name in (".breadcrumbs", ".nobroker-pages")
        )
        self.assertGreaterEqual(links["y"], above["y"] + above["height"])
        self.assertFalse(page.evaluate(TITLE_IS_OVERPRINTED))

    def test_reload_after_a_colleagues_edit_shows_both_texts(self):
        job = Queue().enqueue(1)
        page = self.open("nobroker_job_payload", job.pk, user=root())
        page.get_by_label("Payload as JSON").fill('"mine"')
        transitions.edit(Queue().jobs, payload_text='"theirs"')
        page.get_by_role("button", name="Preview changes").click()
        page.get_by_role("button", name="Reload the current payload").click()
        self.see(page.get_by_label("Your text")).to_have_value('"mine"')
        self.see(page.get_by_label("Payload as JSON")).to_have_value('"theirs"')
        page.get_by_role("button", name="Preview changes").click()
        self.see(page.get_by_text("Review changes")).to_be_visible()

    def test_back_after_saving_a_payload_opens_the_form(self):
        page = self.open("nobroker_job_payload", Queue().enqueue(1).pk, user=root())
        page.get_by_label("Payload as JSON").fill("2")
        page.get_by_role("button", name="Preview changes").click()
        page.get_by_role("button", name="Save", exact=True).click()
        self.see(page.get_by_text("Payload edited.").first).to_be_visible()
        page.go_back()
        self.see(page.get_by_label("Payload as JSON")).to_have_value("2")

    def test_phone_shows_a_payload_of_twelve_lines_whole(self):
        job = Queue().enqueue([*range(10)])
        page = self.open("nobroker_job_payload", job.pk, user=root(), viewport=PHONE)
        hidden = "field => field.scrollHeight - field.clientHeight"
        self.assertEqual(page.get_by_label("Payload as JSON").evaluate(hidden), 0)

    def test_browser_asks_before_a_button_drops_an_edit(self):
        schedule("report", add, args=[1, 2], every=3600)
        page, asked = self.open("nobroker_schedule_change", "report", user=root()), []
        page.on("dialog", lambda dialog: (asked.append(dialog.type), dialog.dismiss()))
        page.locator("#id_every").click()
        page.locator("#id_every").fill("60")
        page.get_by_role("button", name="Pause").click(no_wait_after=True)
        self.wait_for(lambda: page.title() and asked, "the question")
        page.locator("[name=_save]").click()
        self.see(page.get_by_text("was changed successfully")).to_be_visible()
        self.assertEqual(asked, ["beforeunload"])
        self.assertEqual([*Schedule.objects.values_list("every", "paused_at")], [(60, None)])

    def test_time_zone_does_not_break_inside_a_word(self):
        zone = "Africa/Johannesburg"
        schedule("the nightly report", add, args=[1, 2], cron="0 7 * * *", timezone=zone)
        narrow = {"width": 800, "height": 600}
        page = self.open("nobroker_schedule_changelist", user=root(), viewport=narrow)
        self.assertEqual(page.locator("td.field-when").evaluate(LINES_OF_ZONE), 1)
