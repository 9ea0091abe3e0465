"""Causes in the admin: their rows and lists, and actions that apply to exactly one of them."""

import re
from datetime import UTC, datetime
from functools import partial
from unittest import mock

from django.test import override_settings, tag
from django.urls import reverse

from django_nobroker import Queue, transitions
from django_nobroker.admin import operations
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import Job
from django_nobroker.reports.errors import causes
from django_nobroker.transitions import operate
from tests.support.admin.actions import JOBS, LETTERS, Asking
from tests.support.admin.actions import URL as GROUPS
from tests.support.admin.failures import FAILING, fail
from tests.support.admin.users import staff
from tests.support.failures import bury, call_api, in_task_group, wrapped
from tests.support.rows import alter

from .letters import EVIL, dead, died_of, outage


class CauseCase(Asking):
    def rows(self, url=GROUPS, **query):
        return self.client.get(url, query).context["groups"][0].causes

    def listed(self, url):
        return {job.pk for job in self.client.get(url, follow=True).context["cl"].result_list}

    def ask_all(self, action, row, url=LETTERS, more=""):
        return self.ask(action, [Job(pk=row.newest)], f"{url}?{row.query}{more}", across=True)

    def finish(self, page):
        """Confirm, and take all steps; return the messages."""
        while page.status_code == 200:
            page = self.answer(page)
        return self.told(page)

    def assert_dead(self, jobs):
        self.assertCountEqual(Job.objects.dead(), jobs)


def download(reason, missing="no file"):
    try:
        raise FileNotFoundError(missing)
    except FileNotFoundError:
        call_api(reason)


@tag("exhaustive")
class EmphasisTests(CauseCase):
    def bold(self):
        page = self.client.get(GROUPS).text
        return re.findall(r'"nobroker-(?:sample|behind)"><strong>(.*?)</strong>', page)

    def test_handled_error_is_shown_but_not_in_bold(self):
        for name, function, bold in (
            ("alone", download, "down"),
            ("wrapped", partial(wrapped, inner=download), "OSError: down"),
            ("in a group", partial(in_task_group, inner=download), "OSError: down"),
        ):
            with self.subTest(name):
                Job.objects.all().delete()
                bury(function, "down")
                self.assertIn("FileNotFoundError: no file", self.rows()[0].lines)
                self.assertEqual(self.bold(), [bold])

    def test_handled_error_is_in_bold_if_nothing_else_tells_rows_apart(self):
        bury(download, "down", "no logo")
        bury(download, "down", "no font")
        bury(call_api, "down")
        bury(download, "unpaid", "no map")
        self.assertCountEqual(
            self.bold(),
            ["FileNotFoundError: no logo", "FileNotFoundError: no font", "down", "unpaid"],
        )


@tag("exhaustive")
class RowTests(CauseCase):
    def test_each_cause_has_its_count_and_list(self):
        both = outage()
        rows = self.rows()
        self.assertEqual(
            [(row.text, row.figure) for row in rows],
            [("API returned 503 for …", "20"), ("API returned 402 for …", "10")],
        )
        for row, jobs in zip(rows, both, strict=True):
            self.assertEqual(self.listed(f"{LETTERS}?{row.query}"), {job.pk for job in jobs})
        self.assertContains(self.client.get(f"{LETTERS}?{row.query}"), "API returned 402 for …")

    @mock.patch.object(causes, "MOST_SHOWN", 2)
    def test_small_causes_are_one_row_with_its_own_actions(self):
        unavailable, unpaid = outage()
        died_of("Ann has left", "Bea has left")
        *_, other = self.rows()
        self.assertEqual((other.text, other.figure), ("Other causes", "2"))
        self.finish(self.ask_all("discard", other))
        self.assert_dead(unavailable + unpaid)

    def test_button_of_a_group_with_one_cause_applies_to_that_cause(self):
        outage(unpaid=0)
        [row] = self.rows()
        self.assertContains(self.client.get(GROUPS), row.query.replace("&", "&amp;"), count=3)

    def test_markup_and_wildcards_are_text(self):
        jobs = died_of(EVIL, "100%", "100_", "1000 ", "Zoë 🙂", "")
        page = self.client.get(GROUPS)
        self.assertContains(page, "No message")
        for row in self.rows():
            with self.subTest(row.text):
                listing = self.client.get(f"{LETTERS}?{row.query}")
                for shown in (page, listing, self.ask_all("retry", row)):
                    self.assertNotContains(shown, "<script>alert")
        listed = [pk for row in self.rows() for pk in self.listed(f"{LETTERS}?{row.query}")]
        self.assertCountEqual(listed, [job.pk for job in jobs])

    def test_causes_are_masked_for_superusers_too(self):
        for secret in ("swordfish", "barracuda"):
            dead(payload_text=f'{{"password": "{secret}"}}', last_error=f"{secret} was refused")
        self.assertEqual(
            [(row.text, row.figure) for row in self.rows()], [("●●●●●● was refused", "2")]
        )

    def test_invalid_cause_is_refused(self):
        dead()
        for value in ("", "x", "\0", "not", "0-abc", f"{'f' * 5000}-{'0' * 16}"):
            with self.subTest(value[:9]):
                page = self.client.get(LETTERS, {"cause": value})
                self.assertContains(page, "is not a valid cause")
                self.assertEqual(page.context["cl"].result_count, 0)

    def test_retries_are_run_or_cancelled_by_cause(self):
        down = fail(2, error=OSError("503 Service Unavailable"))
        [unpaid] = fail(error=OSError("402 Payment Required"))
        first, second = self.rows(FAILING)
        self.assertContains(self.client.get(FAILING), "Cancel all…", count=3)
        self.finish(self.ask_all("run_now", first, JOBS, "&state=retrying"))
        self.finish(self.ask_all("cancel", second, JOBS, "&state=retrying"))
        self.assertCountEqual(Job.objects.due(), down)
        self.assertEqual(Job.objects.get(state="cancelled"), unpaid)


class LikeTests(CauseCase):
    def like(self, job):
        return self.client.get(reverse("admin:nobroker_job_change", args=[job.pk])).context[
            "like_url"
        ]

    @tag("exhaustive")
    def test_dead_letter_links_to_its_cause(self):
        _, unpaid = outage()
        died_of(unpaid[0].last_error, queue="sync")
        self.assertEqual(self.listed(self.like(unpaid[0])), {job.pk for job in unpaid})

    @tag("lengthy")
    def test_retrying_job_links_to_other_retries(self):
        jobs = fail(2, error=OSError("down"))
        fail(error=OSError("unpaid"))
        self.assertEqual(self.listed(self.like(jobs[0])), {job.pk for job in jobs})

    @tag("lengthy")
    def test_job_without_an_error_or_row_gets_a_message(self):
        job = Queue().enqueue(1)
        url = self.like(job)
        self.assertContains(self.client.get(url, follow=True), "This job has no error")
        transitions.delete(Job.objects.all())
        self.assertContains(self.client.get(url, follow=True), "doesn’t exist")

    def test_link_requires_the_view_permission(self):
        url = self.like(dead()[0])
        self.client.force_login(staff("retry_job"))
        self.assertEqual(self.client.get(url).status_code, 403)


@tag("exhaustive")
class ActionTests(CauseCase):
    def test_retry_applies_to_one_cause(self):
        _, unpaid = outage()
        question = self.ask_all("retry", self.rows()[0])
        self.assertContains(question, "Retry 20 jobs?")
        self.assertContains(question, "API returned 503 for …")
        self.assertEqual(self.finish(question), ["20 jobs are ready again."])
        self.assert_dead(unpaid)

    def test_discard_needs_its_permission_and_a_confirmation(self):
        unavailable, unpaid = outage()
        row = self.rows()[1]
        self.assertContains(self.client.get(GROUPS), "Discard all…", count=3)
        self.assertContains(self.ask_all("discard", row), "Discard 10 jobs?")
        self.client.force_login(staff("view_job", "retry_job"))
        self.assertNotContains(self.client.get(GROUPS), "Discard all")
        self.assertEqual(self.ask_all("discard", row).status_code, 403)
        self.assert_dead(unavailable + unpaid)

    def test_pattern_stays_as_it_was_shown_while_jobs_come_and_go(self):
        unavailable, unpaid = outage()
        row = self.rows()[0]
        # Now the status takes many values, and the example is gone.
        others = died_of(*(f"API returned {n} for /orders/1" for n in range(600, 630)))
        transitions.delete(Job.objects.filter(pk=row.newest))
        question = self.ask_all("retry", row)
        late = died_of(unavailable[0].last_error)
        alter(unavailable[0], last_error=unpaid[0].last_error)
        self.assertIn("18 jobs are ready again.", self.finish(question))
        self.assert_dead([unavailable[0], *unpaid, *others, *late])


@tag("exhaustive", "pages")
@mock.patch.object(causes, "SAMPLE", 9)
class SampleTests(CauseCase):
    @tag("exhaustive", "pages")
    def test_estimated_counts_say_so_until_all_jobs_are_searched(self):
        outage()
        row = self.rows()[0]
        self.assertRegex(row.figure, r"^about \d+$")
        self.assertContains(self.client.get(GROUPS), "estimated from a sample")
        self.assertContains(self.client.get(f"{LETTERS}?{row.query}"), "a sample of 9 jobs")
        question = self.ask_all("retry", row)
        self.assertContains(question, f"Retry {row.figure} jobs?")
        self.assertContains(question, "examples from the sample")
        self.assertNotContains(question, "the newest and the oldest")
        self.assertContains(self.ask_all("export", row), "only the jobs in a sample")
        self.assertEqual([row.figure for row in self.rows(depth="all")], ["20", "10"])
        self.assertContains(self.ask_all("retry", row, more="&depth=all"), "Retry 20 jobs?")

    def test_exact_confirmation_stays_exact_after_an_invalid_delay(self):
        outage()
        question = self.ask_all("retry", self.rows(depth="all")[0], more="&depth=all")
        again = self.answer(question, delay="-1")
        self.assertContains(again, "Retry 20 jobs?")
        for text in ("in a sample", "nobroker-parts"):
            self.assertNotContains(again, text)

    @tag("exhaustive", "pages")
    def test_action_covers_the_whole_cause_in_steps(self):
        for action, seconds, more in (
            ("retry", 5, ""),
            ("discard", 0, ""),
            ("retry", 0, "&depth=all"),
        ):
            with (
                self.subTest(action=action, seconds=seconds, more=more),
                mock.patch.object(operations, "STEP", seconds),
                mock.patch.object(operate, "CHUNK", 4),
                mock.patch.object(scanning, "LOOKED_THROUGH", 5),
            ):
                transitions.delete(Job.objects.all())
                unpaid = outage()[1] + outage(3, 3)[1]
                [row] = [row for row in self.rows() if "503" in row.text]
                step = self.answer(self.ask_all(action, row, more=more))
                self.assertContains(step, "jobs processed")
                [told] = self.finish(step)
                self.assertRegex(told, "^23 jobs")
                self.assert_dead(unpaid)

    def test_list_does_not_deny_a_cause_that_its_sample_misses(self):
        jobs = dead(12)
        alter(Job(pk=causes.shuffled(job.pk for job in jobs)[-1]), last_error="rare")
        *_, row = self.rows(depth="all")
        page = self.client.get(f"{LETTERS}?{row.query}".replace("&depth=all", ""))
        self.assertContains(page, "No job in a sample of 9 has this cause.")
        self.assertNotContains(page, "No dead letters match")
        self.assertEqual(self.listed(LETTERS + page.context["cl"].url_of_all), {row.newest})

    def test_ticked_jobs_are_changed_alone(self):
        unavailable, unpaid = outage()
        [row] = [row for row in self.rows() if "503" in row.text]
        question = self.ask("retry", unavailable[:12], f"{LETTERS}?{row.query}")
        self.assertContains(question, "Retry 12 jobs?")
        self.finish(question)
        self.assert_dead(unavailable[12:] + unpaid)


@tag("exhaustive")
class SearchTests(CauseCase):
    def setUp(self):
        self.client.force_login(staff("view_job", "retry_job"))

    def test_shown_message_is_found_without_the_unmask_permission(self):
        _, unpaid = outage()
        [large] = dead(payload_text=f'"{"x" * 20_000}"', last_error="Zoë RETURNED 402")
        self.assertEqual(
            self.listed(f"{LETTERS}?q=%22returned+402%22"), {job.pk for job in [*unpaid, large]}
        )
        self.assertEqual(self.listed(f"{JOBS}?q=ZOË"), {large.pk})
        self.assertEqual(self.listed(f"{LETTERS}?q=returned+4_2"), set())

    def test_secret_in_the_error_of_a_large_payload_is_not_found(self):
        payload = f'{{"password": "hunter2", "body": "{"x" * 20_000}"}}'
        [job] = dead(payload_text=payload, last_error="hunter2 was refused")
        self.assertEqual(self.listed(f"{LETTERS}?q=hunter"), set())
        self.assertEqual(self.listed(f"{LETTERS}?q=was+refused"), {job.pk})

    @mock.patch.object(causes, "SAMPLE", 4)
    @mock.patch.object(scanning, "LOOKED_THROUGH", 6)
    @tag("exhaustive")
    def test_confirmation_says_that_a_search_was_limited(self):
        jobs = died_of(*["down"] * 9)
        for query, most in (("q=down", 4), ("task=", 6)):
            with self.subTest(query):
                url = f"{LETTERS}?{query}"
                self.assertContains(self.client.get(url), "Retry the jobs found…")
                question = self.ask("retry", jobs[-1:], url, across=True)
                self.assertContains(question, f"Retry {most} jobs?")
                for page in (question, self.ask("export", jobs[-1:], url, across=True)):
                    self.assertContains(page, f"Only the newest {most} jobs were searched")
                whole = self.ask("retry", jobs[-1:], f"{url}&depth=all", across=True)
                self.assertContains(whole, "Retry 9 jobs?")
                self.assertNotContains(whole, "were searched")

    def test_empty_result_says_how_many_dead_letters_there_are(self):
        dead(3)
        page = self.client.get(LETTERS, {"q": "pears"})
        self.assertContains(page, "No dead letters match.")
        self.assertContains(page, "There are 3 dead letters in all.")
        self.assertNotContains(self.client.get(LETTERS), "No dead letters match.")

    def test_clearing_the_filters_keeps_a_popup(self):
        dead()
        for url in (JOBS, LETTERS):
            page = self.client.get(url, {"q": "pears", "_popup": 1, "_to_field": "id"})
            self.assertRegex(page.text, r'href="\?_popup=1&amp;_to_field=id">(Clear all|There is)')

    def test_active_filters_are_named_and_each_can_be_removed(self):
        dead()
        page = self.client.get(LETTERS, {"queue": "emails", "q": "no"})
        self.assertEqual(
            page.context["cl"].active_filters,
            [("queue", "emails", "?q=no"), ("search", "no", "?queue=emails")],
        )

    @override_settings(TIME_ZONE="Europe/Oslo")
    def test_times_are_filtered_to_the_minute(self):
        jobs = dead(3)
        for job, minute in zip(jobs, (14, 15, 16), strict=True):
            alter(job, finished_at=datetime(2026, 1, 31, 2, minute, tzinfo=UTC))
        url = f"{LETTERS}?since=2026-01-31T03:15&before="
        self.assertEqual(self.listed(url), {jobs[1].pk, jobs[2].pk})
        self.assertEqual(self.listed(f"{url}2026-01-31T03:16"), {jobs[1].pk})
        for value in ("soon", "0001-01-01T00:00", "9999-12-31T23:59-12:00"):
            self.assertContains(self.client.get(LETTERS, {"since": value}), "is not a time")
