"""Clearing dead letters one by one, from a filtered list."""

from itertools import product
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User

from django_nobroker import Job, Queue
from django_nobroker.admin import DeadLetterAdmin
from tests.admin.letters import dead

from .stage import BrowserTestCase, root

# Notes the form of each submission, and keeps the page.
NOTE_SUBMISSIONS = """() => {
    window.sent = [];
    addEventListener("submit", event => {
        if (!event.defaultPrevented) sent.push(event.target.id || event.target.className);
        event.preventDefault();
    });
}"""

# Shows the table as it is just after it has loaded, and keeps it so.
REWIND_ANIMATIONS = """() => {
    const table = document.getElementById("result_list");
    table.replaceWith(table);
    document.getAnimations().forEach(animation => animation.pause());
}"""
IS_CLICKABLE = """button => {
    const {x, y, width, height} = button.getBoundingClientRect();
    return document.elementFromPoint(x + width / 2, y + height / 2) === button;
}"""


class RowButtonTests(BrowserTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(DeadLetterAdmin, "list_per_page", 3))
        dead(queue="other")
        *_, self.second, self.first = dead(5, attempts=1, max_attempts=1)
        self.url = self.address("nobroker_deadletter_changelist") + "?queue=emails"

    def open_list(self, **options):
        page = self.open(user=root(), **options)
        page.goto(self.url)
        return page

    def button(self, page, label, job):
        return page.get_by_role("button", name=f"{label} Job {job.pk}", exact=True)

    def assert_on_list(self, page, message):
        self.see(page.get_by_text(message)).to_be_visible()
        page.wait_for_load_state()
        self.assertEqual(page.url.partition("#")[0], self.url)

    def assert_clears_two_jobs(self, page, tick=lambda: None):
        tick()
        self.button(page, "Retry", self.first).click()
        self.assert_on_list(page, "is ready again.")
        tick()
        self.button(page, "Discard…", self.second).click()
        page.get_by_role("button", name="Discard the job").click()
        self.assert_on_list(page, f"Job #{self.second.pk} was discarded.")
        self.assertEqual(Job.objects.get(state="ready"), self.first)
        self.assertNotIn(self.second, Job.objects.all())
        self.assertEqual(Job.objects.dead().count(), 4)

    def test_one_click_retries_and_two_discard_without_javascript(self):
        self.assert_clears_two_jobs(self.open_list(java_script_enabled=False))

    def test_declining_to_discard_returns_to_the_row(self):
        for url, scripts in ((self.url, True), (self.url.partition("?")[0], False)):
            page = self.open(user=User.objects.first() or root(), java_script_enabled=scripts)
            page.goto(url)
            for job in (self.second, self.first):
                self.button(page, "Discard…", job).click()
                page.get_by_role("button", name="No, take me back").click()
                self.see(page.locator(f"#job-{job.pk}:target")).to_be_visible()

    def test_button_ignores_ticked_rows(self):
        page = self.open_list()
        self.assert_clears_two_jobs(page, page.locator(".action-select").last.check)

    def test_button_ignores_select_all_and_the_chosen_action(self):
        page = self.open_list()

        def select_all():
            page.locator("select[name=action]").select_option("discard")
            page.locator("#action-toggle").check()
            page.locator(".actions .question a").click()
            self.see(page.locator("#changelist .select-across")).to_have_value("1")

        self.assert_clears_two_jobs(page, select_all)

    def test_enter_presses_a_rows_button_only_if_that_has_the_focus(self):
        # With the menu below the list, a row has the first button inside Django's form.
        with mock.patch.multiple(DeadLetterAdmin, actions_on_top=False, actions_on_bottom=True):
            page = self.open_list()
        for _layout in ("menu below", "menu above"):
            page.evaluate(NOTE_SUBMISSIONS)
            page.locator("select[name=action]").select_option("export")
            for field in (".nobroker-find [name=q]", ".action-select", "select[name=action]"):
                page.locator(field).first.press("Enter")
            page.keyboard.press("Escape")
            self.assertEqual(set(page.evaluate("sent")), {"nobroker-find", "changelist-form"})
            self.button(page, "Retry", self.first).press("Enter")
            self.assertEqual(page.evaluate("sent.pop()"), "nobroker-row-retry")
            page.reload()

    def test_double_click_retries_once(self):
        page = self.open_list()
        self.button(page, "Retry", self.first).dblclick()
        self.assert_on_list(page, "is ready again.")
        self.assertEqual(LogEntry.objects.get().object_id, str(self.first.pk))

    def test_second_half_of_a_double_click_does_nothing_on_the_reloaded_list(self):
        page = self.open_list()
        page.evaluate(NOTE_SUBMISSIONS)
        self.button(page, "Retry", self.second).hover()
        for count, sent in ((2, []), (1, ["nobroker-row-retry"])):
            page.mouse.down(click_count=count)
            page.mouse.up(click_count=count)
            self.assertEqual(page.evaluate("sent"), sent)

    def test_rows_far_down_are_retried_without_scrolling(self):
        self.enterContext(mock.patch.object(DeadLetterAdmin, "list_per_page", 50))
        dead(55)
        user = root()
        for width, scripts in product((390, 1366), (True, False)):
            with self.subTest(width=width, scripts=scripts):
                size = {"width": width, "height": 768}
                page = self.open(user=user, viewport=size, java_script_enabled=scripts)
                page.goto(self.url)
                jobs = list(Job.objects.dead().filter(queue="emails")[29:32])
                self.button(page, "Retry", jobs[0]).scroll_into_view_if_needed()
                for job in jobs:
                    self.see(self.button(page, "Retry", job)).to_be_in_viewport(ratio=0.99)
                    self.button(page, "Retry", job).click()
                    message = page.get_by_text(f"Job #{job.pk} is ready again.")
                    self.see(message).to_be_in_viewport(ratio=0.99)

    def test_reloaded_list_ignores_clicks_at_first_without_javascript(self):
        page = self.open_list(java_script_enabled=False)
        self.button(page, "Retry", self.first).click()
        self.assert_on_list(page, "is ready again.")
        button = self.button(page, "Retry", self.second)
        button.hover()
        page.evaluate(REWIND_ANIMATIONS)
        self.assertFalse(button.evaluate(IS_CLICKABLE))
        page.evaluate("document.getAnimations().forEach(animation => animation.finish())")
        self.assertTrue(button.evaluate(IS_CLICKABLE))

    def test_result_is_in_view_under_a_theme_with_its_own_messages(self):
        page = self.open_list()
        self.button(page, "Retry", self.first).click()
        self.assert_on_list(page, "is ready again.")
        self.see(page.locator(".nobroker-result")).to_be_hidden()
        page.locator(".messagelist").evaluate("list => list.className = ''")
        self.see(page.locator(".nobroker-result")).to_be_in_viewport(ratio=0.99)

    def test_stale_page_does_not_run_a_job_again(self):
        page = self.open_list()
        Job.objects.filter(pk=self.first.pk).retry()
        Queue("emails").nack(Queue("emails").lease_one())
        self.button(page, "Retry", self.first).click()
        self.assert_on_list(page, "Nothing was done")
        self.assertEqual(Job.objects.dead().count(), 6)
