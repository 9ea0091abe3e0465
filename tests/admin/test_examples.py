"""A confirmation names what all its jobs share once, and the rest beside each example."""

import re
from unittest import mock

from django.utils.html import strip_tags

from django_nobroker.admin import DeadLetterAdmin
from tests.support.admin_pages import LETTERS, PageTestCase

from .letters import EVIL, dead


class ExampleTests(PageTestCase):
    def ask(self, action="discard", query=""):
        data = {"action": action, "index": 0, "select_across": 1, "_selected_action": 1}
        page = self.client.post(LETTERS + query, data)
        return re.search(r'(?s)<div class="nobroker-question.*?</form>', page.text)[0]

    def test_shared_columns_are_named_once_with_or_without_filters(self):
        dead(12, task="shop.charge")
        for query in ("", "?task=shop.charge&queue=emails&error=builtins.ValueError"):
            text = strip_tags(self.ask(query=query))
            for name in ("charge", "emails", "ValueError"):
                with self.subTest(query=query, name=name):
                    self.assertEqual(text.count(name), 1)

    def test_ten_examples_with_arguments_precede_a_button_that_counts_the_jobs(self):
        for number in range(12):
            dead(payload_text=f'"order-{number}"')
        before, _after = self.ask().split(">Discard 12 jobs</button>")
        shown = [int(number) for number in re.findall(r"order-(\d+)", before.partition("<form")[0])]
        self.assertEqual(shown, [11, 10, 9, 8, 7, 4, 3, 2, 1, 0])

    def test_column_that_differs_stands_in_each_example(self):
        dead(task="shop.charge")
        dead(task="shop.refund", queue="bank", error_class="KeyError")
        newer, older = map(strip_tags, re.findall("<tr>.*</tr>", self.ask()))
        self.assertRegex(newer, "refund .* bank · KeyError")
        self.assertRegex(older, "charge .* emails · ValueError")

    def test_task_that_only_the_examples_share_is_not_named_for_all(self):
        for task, count in (("shop.charge", 5), ("shop.refund", 1), ("shop.charge", 5)):
            dead(count, task=task)
        for action in ("discard", "export"):
            with self.subTest(action):
                question = self.ask(action)
                self.assertNotIn("<dt>Task", question)
                self.assertEqual(question.count(">charge<"), 10)
        self.assertIn("shop.refund: 1", strip_tags(self.ask()))

    def test_error_that_only_the_largest_groups_share_is_not_named_for_all(self):
        for number in range(12):
            dead(2, task=f"shop.charge{number}")
            if number == 6:
                dead(error_class="KeyError")
        self.assertNotIn("<dt>Error", self.ask())

    def test_arguments_that_a_subclass_hides_in_the_list_stay_hidden(self):
        dead(payload_text='"diagnosis"')
        with mock.patch.object(DeadLetterAdmin, "work", lambda pages, job: "Confidential"):
            question = self.ask()
        self.assertIn("Confidential", question)
        self.assertNotIn("diagnosis", question)

    def test_differing_errors_are_named_beside_the_description_of_a_subclass(self):
        dead(error_class="shop.CardDeclined")
        dead(error_class="KeyError")
        with mock.patch.object(DeadLetterAdmin, "work", lambda pages, job: "Confidential"):
            question = strip_tags(self.ask())
        self.assertIn("Confidential CardDeclined", question)
        self.assertIn("Confidential KeyError", question)

    def test_shared_and_differing_columns_are_escaped(self):
        dead(task=EVIL, error_class=EVIL, subject=EVIL, job_id=EVIL, payload_text=EVIL)
        self.assertNotIn("<script>", self.ask())
        dead(11)
        self.assertNotIn("<script>", self.ask())
