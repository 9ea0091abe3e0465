"""Retry and Discard in each row of the dead letters."""

import re
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.contrib.admin.views.main import ChangeList
from django.test import Client, tag

from django_nobroker import Job, Queue, transitions
from django_nobroker.admin import DeadLetterAdmin
from django_nobroker.admin.changelist import actions
from django_nobroker.admin.operations import RETRY
from tests.support.admin.failures import add_letters
from tests.support.admin_pages import CAUSES, LETTERS, PageTestCase, row_buttons
from tests.support.ledger import LedgerMixin

from .letters import dead, outage


class RowCase(PageTestCase):
    def press_in_row(self, page, action, job, **more):
        data = row_buttons(page)[action, job.pk] | more
        return self.client.post(page.wsgi_request.get_full_path(), data, follow=True)

    def states(self, alias="default"):
        return [job.state for job in Job.objects.using(alias).order_by("pk")]


@tag("exhaustive")
class RowButtonTests(RowCase):
    def test_retry_needs_no_confirmation_and_is_logged(self):
        job, _ = dead(2)
        url = f"{LETTERS}?queue=emails"
        answer = self.press_in_row(self.client.get(url), "retry", job)
        self.assertRedirects(answer, url)
        self.assertContains(answer, f"Job #{job.pk} is ready again.")
        self.assertEqual(self.states(), ["ready", "dead"])
        self.assertEqual(LogEntry.objects.get().object_id, str(job.pk))

    def test_discard_asks_first_and_is_logged(self):
        job, other = dead(2)
        url = f"{LETTERS}?queue=emails"
        question = self.press_in_row(self.client.get(url), "discard", job)
        self.assertContains(question, "This cannot be undone.")
        self.assertContains(question, f'href="{url}&amp;#job-{job.pk}">No, take me back')
        self.assertEqual(self.states(), ["dead", "dead"])
        self.assertRedirects(self.confirm(question), url)
        self.assertEqual(Job.objects.get(), other)
        self.assertEqual(LogEntry.objects.get().object_id, str(job.pk))

    def test_messages_name_the_job_and_its_task(self):
        first, second = dead(2, task="shop.charge")
        page = self.client.get(LETTERS)
        answer = self.press_in_row(page, "retry", first)
        self.assertContains(answer, f">Job #{first.pk} (charge) is ready again.<")
        # For themes whose own messages can't be kept in view.
        self.assertContains(answer, f'data-text="Job #{first.pk} (charge) is ready again."')
        answer = self.confirm(self.press_in_row(page, "discard", second))
        self.assertContains(answer, f"Job #{second.pk} (charge) was discarded.")

    def test_buttons_lead_to_the_next_row_or_from_the_last_to_the_one_before(self):
        last, middle, first = (str(job.pk) for job in dead(3))
        text = self.client.get(LETTERS).text
        rows = re.findall(r'id="job-(\d+)".*?formaction="#job-(\d+)".*?formaction="#job-\2"', text)
        self.assertEqual(rows, [(first, middle), (middle, last), (last, middle)])

    def test_column_of_buttons_is_a_name_that_works_for_any_job(self):
        [job] = dead()
        cl = self.client.get(LETTERS).context["cl"]
        self.assertEqual(getattr(cl.model_admin, cl.list_display[-1])(job), "")

    def test_buttons_return_to_the_list_of_a_cause_or_search(self):
        outage(unavailable=5, unpaid=1)
        cause = self.click(self.client.get(CAUSES), "returned 503").wsgi_request.get_full_path()
        for url in (cause, f"{LETTERS}?q=returned"):
            with self.subTest(url):
                page = self.client.get(url)
                first, second, *others = page.context["cl"].result_list
                self.assertRedirects(self.press_in_row(page, "retry", first), url)
                answer = self.confirm(self.press_in_row(page, "discard", second))
                self.assertRedirects(answer, url)
                self.assertEqual(self.listed(answer), {job.pk for job in others})

    def test_selection_that_comes_with_a_button_is_ignored(self):
        first, second, third = dead(3)
        page = self.client.get(LETTERS)
        selection = {"select_across": 1, "_selected_action": third.pk}
        self.press_in_row(page, "retry", first, **selection)
        self.confirm(self.press_in_row(page, "discard", second, **selection))
        self.assertEqual(self.states(), ["ready", "dead"])

    @tag("locks")
    def test_stale_page_does_not_retry_a_job_that_has_died_again(self):
        [job] = dead(max_attempts=1, attempts=1)
        page = self.client.get(LETTERS)
        self.press_in_row(page, "retry", job)
        Queue("emails").nack(Queue("emails").lease_one())
        fresh = self.press_in_row(page, "retry", job)
        self.assertContains(fresh, "Nothing was done")
        self.assertEqual(self.states(), ["dead"])
        self.press_in_row(fresh, "retry", job)
        self.assertEqual(self.states(), ["ready"])

    def test_retry_works_in_any_time_zone(self):
        for use_tz in (True, False):
            with self.subTest(use_tz=use_tz), self.settings(USE_TZ=use_tz, TIME_ZONE="Asia/Tokyo"):
                [job] = dead()
                self.press_in_row(self.client.get(LETTERS), "retry", job)
                self.assertNotIn("dead", self.states())

    def test_refused_retry_says_why(self):
        [job] = dead()
        with mock.patch("django_nobroker.transitions.operate.make_ready", return_value=0):
            answer = self.press_in_row(self.client.get(LETTERS), "retry", job)
        self.assertContains(answer, RETRY.refusal)

    def test_retry_warns_of_a_paused_queue(self):
        [job] = dead()
        transitions.pause("default", "emails")
        answer = self.press_in_row(self.client.get(LETTERS), "retry", job)
        self.assertContains(answer, f"Job #{job.pk} is waiting, because its queue is paused.")

    def test_invalid_value_is_a_bad_request(self):
        [job] = dead()
        page = self.client.get(LETTERS)
        for value in ("", job.pk, "x_2026-01-31", f"{job.pk}_x", f"{job.pk}_0001-01-01T00:00+09"):
            with self.subTest(value):
                answer = self.press_in_row(page, "retry", job, row_button=value)
                self.assertEqual((answer.status_code, self.states()), (400, ["dead"]))

    def test_request_without_a_csrf_token_is_refused(self):
        [job] = dead()
        data = row_buttons(self.client.get(LETTERS))["retry", job.pk]
        browser = Client(enforce_csrf_checks=True)
        browser.cookies = self.client.cookies
        self.assertEqual(browser.post(LETTERS, data | {"csrfmiddlewaretoken": ""}).status_code, 403)
        self.assertEqual(browser.post(LETTERS, data).status_code, 302)


class AccessTests(RowCase):
    def setUp(self):
        super().setUp()
        [self.job] = dead()
        self.page = self.client.get(LETTERS)

    def assert_offers_only(self, *offered):
        self.assertCountEqual([name for name, _ in row_buttons(self.client.get(LETTERS))], offered)
        for action in {"retry", "discard"} - set(offered):
            self.assertEqual(self.press_in_row(self.page, action, self.job).status_code, 403)
            for url in (LETTERS, CAUSES):
                self.assertNotContains(self.client.get(url), f'value="{action}"')
        self.assertEqual(self.states(), ["dead"])

    @tag("exhaustive")
    def test_viewer_has_no_button(self):
        self.log_in_with("view_job")
        self.assert_offers_only()

    @tag("lengthy")
    def test_subclass_that_denies_a_permission_has_no_button_for_it(self):
        with mock.patch.object(DeadLetterAdmin, "has_discard_permission", return_value=False):
            self.assert_offers_only("retry")

    @tag("exhaustive")
    def test_subclass_that_removes_an_action_has_no_button_for_it(self):
        with mock.patch.object(DeadLetterAdmin, "actions", [actions.discard]):
            self.assert_offers_only("discard")
        with mock.patch.object(DeadLetterAdmin, "actions", None):
            self.assert_offers_only()

    @tag("lengthy")
    def test_narrowed_admin_cannot_change_a_hidden_job(self):
        [own] = dead(queue="team")
        visible = DeadLetterAdmin.get_queryset
        with mock.patch.object(
            DeadLetterAdmin, "get_queryset", lambda *args: visible(*args).filter(queue="team")
        ):
            self.assertEqual({pk for _, pk in row_buttons(self.client.get(LETTERS))}, {own.pk})
            for action, text in (("retry", "Nothing was done"), ("discard", "does not apply")):
                self.assertContains(self.press_in_row(self.page, action, self.job), text)
        self.assertEqual(self.states(), ["dead", "dead"])

    def test_unfinished_job_in_a_widened_list_has_no_buttons(self):
        waiting = Queue().enqueue(1)
        jobs = Job.objects.using("default")
        with mock.patch.object(DeadLetterAdmin, "get_queryset", lambda *args: jobs.all()):
            page = self.client.get(LETTERS)
        self.assertIn(waiting.pk, self.listed(page))
        self.assertEqual({pk for _, pk in row_buttons(page)}, {self.job.pk})

    @tag("lengthy")
    def test_action_that_replaces_ours_has_no_button(self):
        def discard(pages, request, jobs):
            jobs.delete()

        with mock.patch.object(DeadLetterAdmin, "actions", [*DeadLetterAdmin.actions, discard]):
            self.assertEqual([name for name, _ in row_buttons(self.client.get(LETTERS))], ["retry"])

    @tag("lengthy")
    def test_button_works_with_the_columns_list_and_template_of_a_subclass(self):
        with mock.patch.multiple(
            DeadLetterAdmin,
            list_display=["id"],
            get_changelist=lambda *args: ChangeList,
            change_list_template="admin/change_list.html",
        ):
            self.press_in_row(self.client.get(LETTERS), "retry", self.job)
        self.assertEqual(self.states(), ["ready"])


@tag("exhaustive")
class SecondDatabaseTests(LedgerMixin, RowCase):
    URL = f"{LETTERS}@ledger/"

    def test_retry_changes_only_the_job_in_that_database(self):
        _, job = add_letters()
        self.assertRedirects(self.press_in_row(self.client.get(self.URL), "retry", job), self.URL)
        self.assertEqual((self.states(), self.states("ledger")), (["dead"], ["ready"]))

    def test_discard_deletes_only_the_job_in_that_database(self):
        _, job = add_letters()
        question = self.press_in_row(self.client.get(self.URL), "discard", job)
        self.assertContains(question, "Database: <strong>ledger")
        self.assertNotContains(question, "nobroker-states")
        self.assertRedirects(self.confirm(question), self.URL)
        self.assertEqual((self.states(), self.states("ledger")), (["dead"], []))
