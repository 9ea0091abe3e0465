"""The shop's assistant shows an answer as it is written."""

import re

from django.test import modify_settings
from django.urls import reverse

from tests.shop.assistant import endless_words, open_assistant
from tests.support.work import DEADLINE, Background, Quiet, worker

from .stage import PATIENCE, PHONE, BrowserTestCase


# That policy is for the admin. The shop has its icon inline.
@modify_settings(MIDDLEWARE={"remove": "tests.browser.stage.strict"})
class AssistantTests(Quiet, BrowserTestCase):
    def test_answer_grows_and_is_stopped(self):
        open_assistant(self)
        self.model.words = endless_words
        context = self.chromium.new_context(viewport=PHONE)
        self.addCleanup(context.close)
        context.set_default_timeout(PATIENCE)
        page = context.new_page()
        self.watch(page)
        page.goto(self.live_server_url + reverse("answer-create"))
        page.get_by_label("Question").fill("Can you count?")
        page.get_by_role("button", name="Ask").click()
        state = page.get_by_role("status")
        text = page.locator("#text")
        self.see(state).to_have_text("Waiting")
        with Background(worker(concurrency=2, burst=False)):
            self.see(text).to_have_text(re.compile("^0 "))
            self.see(state).to_have_text("Writing")
            self.see(text).to_contain_text(f" {len(text.inner_text().split())} ")
            page.get_by_role("button", name="Stop").click()
            self.see(state).to_have_text("Stopped")
            self.assertTrue(self.model.hung_up.wait(DEADLINE))
            self.see(text).to_have_text(re.compile("^0 1 "))
            page.get_by_role("button", name="Translate").click()
            self.see(page.get_by_role("heading", name="German")).to_be_visible()
        self.assertEqual(len(self.model.prompts), 1 + len(self.tasks.LANGUAGES))
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), PHONE["width"])
