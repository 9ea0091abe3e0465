"""A confirmation names what all its jobs share once, and the rest beside each example."""

import re
from unittest import mock

from django.contrib import admin
from django.test import tag
from django.utils.html import strip_tags

from django_nobroker import Queue
from django_nobroker.admin import DeadLetterAdmin
from django_nobroker.admin.changelist import mixed_causes
from django_nobroker.models import DeadLetter, Job
from tests.support.admin_pages import CAUSES, JOBS, LETTERS, PageTestCase

from .letters import EVIL, dead, died_of


class QuestionCase(PageTestCase):
    def ask(self, action="discard", query="", url=LETTERS):
        data = {"action": action, "index": 0, "select_across": 1, "_selected_action": 1}
        page = self.client.post(url + query, data)
        return re.search(r'(?s)<div class="nobroker-question.*?</form>', page.text)[0]


# Without causes, as for jobs that have no errors or weren't read.
@mock.patch.object(mixed_causes, "MOST_READ", 0)
class ExampleTests(QuestionCase):
    def test_task_that_djangos_own_filter_selects_is_named(self):
        dead(12, task="shop.charge")
        with mock.patch.object(DeadLetterAdmin, "list_filter", ("queue", "task")):
            text = strip_tags(self.ask(query="?task=shop.charge&queue=emails"))
        self.assertEqual((text.count("shop.charge"), text.count("emails")), (1, 1))

    def test_example_is_a_call_without_the_name_of_a_shared_task(self):
        [job] = dead(task="shop.charge", payload_text='{"args": [], "kwargs": {"order": 116}}')
        self.assertIn(f"#{job.pk}(order=116)", strip_tags(self.ask()))
        dead(task="shop.refund")
        self.assertIn(f"#{job.pk}charge(order=116)", strip_tags(self.ask()))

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
        self.assertRegex(newer, r"refund\(.* bank · KeyError")
        self.assertRegex(older, r"charge\(.* emails · ValueError")

    @tag("lengthy")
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


class CauseTests(QuestionCase):
    DOWN, UNPAID = "503 Service Unavailable", "402 Payment Required"

    def outage(self):
        """Add twelve jobs; return the unpaid one, which is in the middle."""
        return died_of(*[self.DOWN] * 6, self.UNPAID, *[self.DOWN] * 5)[6]

    def sections(self, question):
        """Return the IDs of the examples under each heading."""
        found = {}
        for body in re.findall("(?s)<tbody>.*?</tbody>", question):
            heading, *rows = map(strip_tags, re.findall("<tr.*</tr>", body))
            found[heading] = [int(re.match(r"#(\d+)", row)[1]) for row in rows]
        return found

    def subclass(self, model, **attributes):
        pages = admin.site.get_model_admin(model)
        self.addCleanup(setattr, pages, "__class__", type(pages))
        pages.__class__ = type("Private", (type(pages),), attributes)

    def test_each_cause_has_its_count_and_an_example(self):
        unpaid = self.outage()
        for url in (LETTERS, JOBS):
            with self.subTest(url):
                question = self.ask("retry", url=url)
                self.assertIn("These jobs have 2 different causes.", question)
                sections = self.sections(question)
                self.assertEqual(sections.pop(f"1 job: {self.UNPAID}"), [unpaid.pk])
                self.assertEqual(len(sections.pop(f"11 jobs: {self.DOWN}")), 6)
                self.assertEqual(sections, {})

    def test_one_cause_is_not_mentioned(self):
        died_of(*(f"Order {number} failed" for number in range(4700, 4712)))
        self.assertNotIn("cause", self.ask())

    def test_only_the_jobs_that_the_action_changes_count(self):
        self.outage()
        Job.objects.filter(last_error=self.UNPAID).retry()
        self.assertNotIn("cause", self.ask("retry", url=JOBS))

    def test_causes_name_their_columns_and_replace_the_groups(self):
        dead(10, task="shop.charge")
        dead(task="shop.refund", error_class="KeyError")
        question = self.ask()
        headings = [
            "10 jobs: shop.charge, builtins.ValueError – no",
            "1 job: shop.refund, KeyError – no",
        ]
        self.assertEqual(list(self.sections(question)), headings)
        self.assertNotIn("nobroker-parts", question)

    def test_counts_cover_only_the_jobs_that_were_read(self):
        died_of(*[self.DOWN, self.UNPAID] * 6)
        with mock.patch.object(mixed_causes, "MOST_READ", 8):
            question = self.ask()
        self.assertIn("8 of these jobs were checked, and have 2 different causes.", question)
        sizes = re.findall(r"<strong>(\d+) jobs?</strong>", question)
        self.assertEqual(sum(map(int, sizes)), 8)

    def test_only_the_newest_of_very_many_jobs_are_read(self):
        died_of("Old", self.DOWN, self.UNPAID)
        with mock.patch.object(mixed_causes, "MOST_LETTERS", 2):
            self.assertIn("2 of these jobs were checked, and have 2 different", self.ask())

    def test_job_without_an_error_has_no_cause(self):
        died_of(self.DOWN, self.UNPAID)
        Job.objects.all().retry()
        new = Queue("emails").enqueue(1)
        sections = self.sections(self.ask("cancel", url=JOBS))
        self.assertEqual((len(sections), sections["Other examples"]), (3, [new.pk]))

    def test_smallest_of_many_causes_are_only_counted(self):
        died_of(*(f"No {letter}" for letter in "abcdefghijkl"))
        self.assertIn("have 12 different causes. The largest 8 are shown.", self.ask())

    @tag("lengthy")
    def test_chosen_cause_is_not_split(self):
        died_of(*(f"No order {number}" for number in range(12)))
        url = self.click(self.client.get(CAUSES), "No order").wsgi_request.get_full_path()
        data = {"action": "retry", "index": 0}
        data["_selected_action"] = [job.pk for job in Job.objects.all()[:2]]
        question = self.client.post(url, data)
        self.assertContains(question, "Retry 2 jobs?")
        self.assertNotContains(question, "different causes")

    def test_causes_are_escaped_and_masked_even_for_a_superuser(self):
        dead(last_error=EVIL)
        dead(last_error="Refused swordfish", payload_text='{"password": "swordfish"}')
        question = self.ask()
        self.assertIn("Refused", question)
        self.assertNotRegex(question, "<script>|swordfish")

    def test_subclass_that_replaces_the_column_of_errors_hides_the_messages(self):
        self.outage()
        self.subclass(DeadLetter, error=lambda pages, job: "Confidential")
        self.subclass(Job, shown_state=lambda pages, job: "Confidential")
        self.assert_messages_are_hidden()

    def test_subclass_that_removes_the_column_of_errors_hides_the_messages(self):
        self.outage()
        for model in (DeadLetter, Job):
            self.subclass(model, list_display=("job", "work"))
        self.assert_messages_are_hidden()

    def assert_messages_are_hidden(self):
        for url in (LETTERS, JOBS):
            self.assertEqual(list(self.sections(self.ask(url=url))), ["11 jobs", "1 job"])

    def test_subclass_that_hides_arguments_hides_them_under_each_cause(self):
        died_of(self.DOWN, self.UNPAID, payload_text='"diagnosis"')
        self.subclass(DeadLetter, work=lambda pages, job: "Confidential")
        question = self.ask()
        self.assertEqual(question.count("Confidential"), 2)
        self.assertNotIn("diagnosis", question)
