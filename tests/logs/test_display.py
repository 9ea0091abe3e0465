"""Logs in the admin and in `nobroker show`, and what is masked in them."""

from datetime import timedelta
from unittest import mock

from django.test import TestCase, tag
from django.utils import timezone
from django.utils.html import escape

from django_nobroker import Queue, Reject, Snooze, transitions
from django_nobroker.admin.detail import timeline
from django_nobroker.models import AttemptLog
from django_nobroker.values.log_lines import MAX_MESSAGE, Line, encode
from tests.support.admin.jobs import SCRIPT, page
from tests.support.admin.users import staff
from tests.support.commands import as_json, nobroker
from tests.support.logs import logger, messages, ran, store_logs
from tests.support.rows import alter
from tests.support.work import Quiet, fresh

SECRET = "zqxj kvwy zqxj"


def dead_after(*lines, secret=SECRET):
    def handler(job):
        for line in lines:
            logger.info(line)
        raise Reject

    return ran(handler, {"password": secret})


class DisplayCase(Quiet, TestCase):
    def setUp(self):
        super().setUp()
        store_logs(self)
        self.client.force_login(staff("view_job"))

    def html(self, job, query=""):
        return self.client.get(page(job) + query).content.decode()

    def outputs(self, job):
        return self.html(job), nobroker("show", job.pk), str(as_json("show", job.pk))


@tag("exhaustive")
class LayoutTests(DisplayCase):
    def test_each_log_is_shown_once_beside_its_run(self):
        def handler(job):
            logger.warning("run-%s-%s", job.attempts, job.snoozes)
            assert job.attempts > 1
            if not job.snoozes:
                raise Snooze(60)

        html, text, _ = self.outputs(ran(handler))
        self.assertRegex(html, "(?s)run-2-1.*Timeline.*2 ran.*run-2-0.*1 failed.*run-1-0")
        self.assertEqual(html.count("<span>run-"), 3)
        self.assertEqual(html.count(f"Times are in {timezone.localtime().tzname()}."), 3)
        self.assertRegex(text, r"Log of attempt 1\n.*:\d\d  WARNING  run-1-0\n\nAttempt 1 failed")

    @tag("exhaustive")
    @mock.patch.object(timeline, "ATTEMPTS", 10)
    def test_older_logs_are_on_the_page_of_their_attempts(self):
        job = ran(lambda job: logger.info("run-%s.", job.attempts) or 1 / 0, max_attempts=12)
        newer, older = self.html(job), self.html(job, "?before=5")
        self.assertEqual(("run-1." in newer, "run-11." in newer), (False, True))
        self.assertEqual(("run-1." in older, "run-11." in older), (True, False))

    @tag("exhaustive")
    def test_missing_runs_are_mentioned(self):
        for runs in (5, 6):
            job = ran(lambda job: logger.info("a") or 1 / 0, max_attempts=runs)
            for output in self.outputs(job)[:2]:
                self.assertEqual(output.count("the first two and the last three"), runs - 5)

    def test_dropped_lines_are_counted(self):
        html, text, _ = self.outputs(dead_after(*["x" * 992] * 70))
        self.assertIn("6 lines were dropped.", html)
        self.assertIn("6 lines dropped", text)

    def test_markup_and_escape_codes_stay_text(self):
        html, text, _ = self.outputs(dead_after(SCRIPT, "\x1b[2J\0\u202e\ud800\r\nHistory"))
        self.assertIn(escape(SCRIPT), html)
        self.assertNotIn(SCRIPT, html)
        for output in (html, text):
            self.assertIn(r"\x1b[2J\x00\u202e\ud800\r", output)
        self.assertEqual(text.count("\nHistory"), 1)

    def test_page_refreshes_until_the_last_lines_must_have_been_saved(self):
        job = dead_after()
        alter(job, finished_at=job.finished_at + timedelta(hours=1))
        self.assertIn("Refresh automatically", self.html(job))
        alter(job, finished_at=job.created_at - timedelta(minutes=1))
        self.assertNotIn("Refresh automatically", self.html(job))

    def test_done_job_shows_its_duration_and_no_fencing_token(self):
        job = ran(lambda job: None)
        alter(job, leased_at=job.finished_at - timedelta(seconds=90))
        for output in self.outputs(job)[:2]:
            self.assertRegex(output, "Claim to finish.*1 min 30 s")
            self.assertNotIn("Fencing token", output)
        known = as_json("show", job.pk)
        self.assertEqual((known["duration"], known["fence"]), (90, 2))


class MaskingTests(DisplayCase):
    def assert_masked(self, job, shown="Using ●●●●●●"):
        for output in self.outputs(job):
            self.assertIn(shown, output)
            self.assertNotRegex(output, "zqxj|kvwy")

    @tag("exhaustive")
    def test_secret_is_shown_only_with_the_permission(self):
        job = dead_after(f"Using {SECRET}", "GET https://ann:kvwy@example.com/")
        self.assert_masked(job)
        self.assertIn(f"Using {SECRET}", nobroker("show", job.pk, "--secrets"))
        self.client.force_login(staff("view_job", "unmask_job", name="trusted"))
        self.assertIn(f"Using {SECRET}", self.html(job))

    @tag("exhaustive")
    def test_colors_are_removed_and_hide_no_secret(self):
        text = "\x1b[36mapi_key\x1b(B\x1b[m=\x1b[38;5;1m\x1b[Kkvwy0123456789abcdef\x1b[0m"
        self.assert_masked(job := dead_after(text), "api_key=●●●●●●")
        self.assertNotIn("u001b", AttemptLog.objects.get().text)
        # As an older worker stores it.
        AttemptLog.objects.update(text=encode([Line(0, "INFO", text)]))
        self.assert_masked(job, "api_key=●●●●●●")

    @tag("exhaustive")
    def test_cut_reveals_no_part_of_a_secret(self):
        secret, rest = "zqxj kvwy\nzqxj", " ." * MAX_MESSAGE
        for text in (secret, "https://ann:kvwy1234@example.com/", "Bearer kvwy123456"):
            for kept in range(4, len(text), 3):
                at_start = " " * (MAX_MESSAGE - kept) + text + rest
                at_end = f"{rest} {text}" + " " * (MAX_MESSAGE // 2 - kept)
                with self.subTest(text, kept=kept):
                    job = dead_after(at_start, at_end, secret=secret)
                    self.assert_masked(job, "characters cut")

    @tag("exhaustive")
    def test_corrections_remove_the_old_secret(self):
        job = dead_after(f"Using {SECRET}")
        for text in (f'{{"password": "{SECRET}", "n": 1}}', '{"password": "another one"}'):
            self.assertTrue(transitions.correct(fresh(job), text))
            self.assert_masked(job)
        self.assertEqual(messages(job), [["Using ●●●●●●"]])

    @tag("exhaustive")
    def test_log_is_hidden_after_any_other_change_of_the_payload(self):
        job = dead_after(f"Using {SECRET}")
        transitions.edit(Queue().jobs, payload_text="{}")
        self.assert_masked(job, "Hidden because")
        self.assertTrue(transitions.correct(fresh(job), "[]"))
        self.assert_masked(job, "Hidden because")
        self.assertIn(f"Using {SECRET}", nobroker("show", job.pk, "--secrets"))

    @tag("exhaustive")
    def test_large_payload_is_covered(self):
        job = dead_after(f"Using {SECRET}", secret=[SECRET, "é" * 40_000])
        self.assert_masked(job)
        transitions.edit(Queue().jobs, payload_text="{}")
        self.assert_masked(job, "Hidden because")

    def test_secret_of_a_step_stays_masked_without_the_step(self):
        job = ran(lambda job: job.step("token", lambda: logger.info("Using %s", SECRET) or SECRET))
        job.steps.all().delete()
        self.assert_masked(job)

    @tag("exhaustive")
    def test_secrets_of_later_steps_and_results_are_masked(self):
        first, second = (dead_after(f"Using {SECRET}", secret="") for _ in range(2))
        first.steps.create(name="token", kind="step", value=f'"{SECRET}"')
        alter(second, result=f'{{"token": "{SECRET}"}}')
        self.assert_masked(first)
        self.assert_masked(second)

    @tag("lengthy")
    def test_secret_of_a_result_stays_masked_when_the_job_is_run_again(self):
        job = ran(lambda job: logger.info("Using %s", SECRET))
        alter(job, result=f'{{"token": "{SECRET}"}}')
        self.assertEqual(transitions.rerun(Queue().jobs), 1)
        self.assert_masked(job)

    @tag("exhaustive", "locks")
    def test_secret_of_a_later_step_stays_masked_after_a_restart(self):
        for restart in (
            lambda job: transitions.restart(Queue().jobs.filter(pk=job.pk)),
            lambda job: transitions.correct(job, "{}", restart=True),
        ):
            job = dead_after(f"Using {SECRET}", secret="")
            job.steps.create(name="token", kind="step", value=f'"{SECRET}"')
            restart(job)
            self.assertFalse(job.steps.exists())
            self.assert_masked(job)
