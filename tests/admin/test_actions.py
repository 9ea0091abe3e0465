"""What is done to many jobs at once: asked first, done in steps, told as it was."""

from functools import partial, wraps
from unittest import mock

from django.contrib.admin import site
from django.contrib.admin.models import DELETION, LogEntry
from django.db import connection, transaction
from django.test import TransactionTestCase, tag
from django.urls import reverse

from django_nobroker import Queue, compat, transitions
from django_nobroker.admin import operations
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import BatchRecord, Job
from django_nobroker.transitions import operate, timeboxed
from tests.support.admin.actions import JOBS, LETTERS, Asking, AskingMixin
from tests.support.admin.users import staff
from tests.support.rows import age, alter

from .letters import EVIL, dead


@tag("exhaustive")
class RetryTests(Asking):
    def test_retry_includes_jobs_that_ended_on_a_whole_second(self):
        jobs = dead(3)
        with connection.cursor() as cursor:
            # With digits, as this package writes it.
            cursor.execute("UPDATE nobroker_job SET finished_at = '2026-06-01 12:30:05.000'")
        self.assertEqual(
            self.told(self.answer(self.ask("retry", jobs))), ["3 jobs are ready again."]
        )

    def test_confirmation_counts_the_skipped_jobs(self):
        waiting = Queue().enqueue_many([1, 2], delay=60)
        question = self.ask("retry", [*dead(1), *waiting], JOBS)
        self.assertContains(question, "Retry the job?")
        self.assertContains(question, "2 selected jobs will be skipped")
        self.assertContains(question, "“Run now”")

    @mock.patch("django_nobroker.admin.changelist.mixed_causes.MOST_READ", 5)
    def test_confirmation_of_many_jobs_counts_them_by_queue_and_error(self):
        jobs = [*dead(6), *dead(3, error_class="KeyError"), *dead(2, queue="sync")]
        dead()  # not selected
        question = self.ask("retry", jobs)
        self.assertContains(question, ">emails, builtins.ValueError: <strong>6<")
        self.assertContains(question, ">emails, KeyError: <strong>3<")
        self.assertContains(question, ">sync, builtins.ValueError: <strong>2<")

    def test_nothing_changes_before_the_confirmation(self):
        jobs = dead(3)
        question = self.ask("retry", jobs[:2])
        self.assertContains(question, "Retry 2 jobs?")
        self.assertEqual(self.states(), ["dead"] * 3)
        response = self.answer(question)
        self.assertRedirects(response, LETTERS, fetch_redirect_response=False)
        self.assertEqual(self.told(response), ["2 jobs are ready again."])
        self.assertEqual(self.states(), ["dead", "ready", "ready"])

    def test_retry_can_be_delayed_and_spread(self):
        self.answer(self.ask("retry", dead(2)), delay=10, spread=5)
        now = Queue("emails").jobs.due().count()
        self.assertEqual((now, Queue("emails").stats().delayed), (0, 2))

    def test_invalid_times_redisplay_the_form(self):
        question = self.ask("retry", dead())
        for times in ({"delay": -1}, {"spread": "x"}, {"delay": "nan"}, {"spread": 10**9}):
            with self.subTest(times=times):
                self.assertTrue(self.answer(question, **times).context["form"].errors)
        self.assertEqual(self.states(), ["dead"])

    def test_select_across_retries_all_matching_jobs(self):
        shown = dead(120)[-1:]
        dead(queue="sync")
        question = self.ask("retry", shown, f"{LETTERS}?queue=emails", across=True)
        self.assertContains(question, "Retry 120 jobs?")
        response = self.answer(question)
        self.assertEqual(response.url, f"{LETTERS}?queue=emails")
        self.assertEqual(Queue("emails").stats().ready, 120)
        self.assertEqual(Queue("sync").stats().dead, 1)

    def test_retry_all_button_requires_permission(self):
        dead(2)
        dead(queue="sync")
        page = self.client.get(f"{LETTERS}?queue=emails")
        self.assertContains(page, ">2 jobs</p>")
        self.assertContains(page, ">Retry all…<")
        self.client.force_login(staff("view_job"))
        self.assertNotContains(self.client.get(LETTERS), "Retry all")

    def test_jobs_changed_since_the_confirmation_are_skipped(self):
        back, gone, again, kept = jobs = dead(4)
        question = self.ask("retry", jobs, across=True)
        Queue("emails").requeue_dead(id=back.pk)
        Job.objects.filter(pk=gone.pk).delete()
        age(again, seconds=-5)
        dead()
        response = self.answer(question)
        self.assertEqual(
            self.told(response),
            [
                "1 job is ready again.",
                "1 job had already been retried, so it was not retried twice.",
                "2 jobs were skipped because they changed in the meantime.",
            ],
        )
        self.assertEqual(Job.objects.get(pk=kept.pk).state, "ready")
        self.assertEqual(self.states(), ["dead", "dead", "ready", "ready"])

    def test_dead_job_with_a_key_can_be_retried(self):
        """A queue has one job with a key in whatever state, so a dead one has no live twin."""
        [job] = dead(job_id="order-7")
        with self.assertLogs("django_nobroker", "WARNING"):
            self.assertEqual(Queue("emails").enqueue({}, job_id="order-7"), job)
        self.answer(self.ask("retry", [job]))
        self.assertEqual(Queue("emails").get("order-7").state, "ready")

    def test_long_action_continues_over_several_requests(self):
        jobs = dead(5)
        with mock.patch.object(operations, "STEP", 0), mock.patch.object(operate, "CHUNK", 2):
            page = self.answer(self.ask("retry", jobs[:1], across=True), delay=10)
            for done in (2, 4):
                self.assertContains(page, f"{done} of 5 jobs processed")
                self.assertEqual(Queue("emails").stats().delayed, done)
                page = self.answer(page)
        self.assertEqual(self.told(page), ["5 jobs are scheduled."])
        self.assertEqual(Queue("emails").stats().delayed, 5)

    def test_retry_of_a_search_covers_all_its_matches(self):
        dead(4, last_error="Timeout")
        url = f"{LETTERS}?q=Timeout&depth=all"
        with (
            mock.patch.object(scanning, "LOOKED_THROUGH", 3),
            mock.patch.object(operations, "STEP", 0),
            mock.patch.object(operate, "CHUNK", 2),
        ):
            page = self.answer(self.ask("retry", dead(), url, across=True))
            page = self.answer(page)
        self.assertEqual(self.told(page), ["4 jobs are ready again."])

    def test_log_records_each_jobs_previous_state(self):
        jobs = dead(2)
        self.answer(self.ask("retry", jobs))
        entries = LogEntry.objects.order_by("object_id")
        self.assertEqual({entry.object_id for entry in entries}, {str(job.pk) for job in jobs})
        self.assertIn("Before: Dead, priority 0, attempts 5/5, due ", entries[0].change_message)
        self.assertIn("After: waiting, attempts reset.", entries[0].change_message)

    def test_tampered_form_changes_nothing(self):
        question = self.ask("retry", dead())
        response = self.answer(question, plan="x")
        self.assertEqual(
            self.told(response),
            ["Nothing was done because the form was invalid. Please try again."],
        )
        response = self.answer(question, action="discard")
        self.assertEqual(
            self.told(response),
            ["Nothing was done because the form was invalid. Please try again."],
        )
        self.assertEqual(self.states(), ["dead"])

    def test_row_content_is_escaped(self):
        jobs = dead(task=EVIL, error_class=EVIL, last_error=EVIL, job_id=EVIL, payload_text=EVIL)
        question = self.ask("retry", jobs)
        self.assertNotContains(question, "<script>alert")
        response = self.client.get(self.answer(question).url)
        self.assertNotContains(response, "<script>alert")
        history = reverse("admin:nobroker_job_history", args=[jobs[0].pk])
        self.assertNotContains(self.client.get(history), "<script>alert")


@tag("exhaustive")
class OtherTests(Asking):
    def test_discard_deletes_and_logs_the_job(self):
        jobs = dead(2)
        response = self.answer(self.ask("discard", jobs[:1]))
        self.assertEqual(self.told(response), [f"Job #{jobs[0].pk} was discarded."])
        self.assertEqual(Job.objects.get(), jobs[1])
        self.assertEqual(LogEntry.objects.get().action_flag, DELETION)

    def test_cancel_applies_to_unfinished_jobs(self):
        Queue().enqueue_many(range(3))
        Queue().lease_one()
        dead()
        response = self.answer(self.ask("cancel", Job.objects.all(), JOBS))
        self.assertEqual(self.told(response), ["3 jobs were cancelled."])
        self.assertEqual(self.states(), ["cancelled"] * 3 + ["dead"])

    def test_discard_and_retry_skip_unfinished_jobs(self):
        jobs = [Queue().enqueue({})]
        for action in ("discard", "retry"):
            response = self.ask(action, jobs, JOBS)
            self.assertIn("does not apply", self.told(response)[0])
        self.assertEqual(self.states(), ["ready"])

    def test_job_cancelled_before_the_confirmation_is_skipped(self):
        jobs = Queue().enqueue_many(range(2))
        question = self.ask("cancel", jobs, JOBS)
        alter(jobs[0], state="done", finished_at="2020-01-01T00:00Z")
        self.assertIn("1 job was skipped", self.told(self.answer(question))[1])


@tag("exhaustive", "pages")
class RunNowTests(Asking):
    def setUp(self):
        super().setUp()
        self.queue = Queue("emails")
        for number in range(3):
            self.queue.enqueue(number)
        for job in self.queue.lease(3):
            self.queue.nack(job, error=ConnectionError("the mail server is down"), delay=3600)

    def test_run_now_makes_waiting_retries_due(self):
        later = self.queue.enqueue({}, delay=60)
        due = self.queue.enqueue({})
        question = self.ask("run_now", Job.objects.all(), JOBS)
        self.assertContains(question, "Run 4 jobs now?")
        self.assertContains(question, "<dd>emails<")
        self.assertContains(question, ">ConnectionError</span></td>", count=3)
        self.assertEqual(self.queue.stats().delayed, 4)
        self.assertEqual(self.told(self.answer(question)), ["4 jobs are due now."])
        self.assertEqual(self.queue.jobs.due().count(), 5)
        changed = set(LogEntry.objects.values_list("object_id", flat=True))
        self.assertIn(str(later.pk), changed)
        self.assertNotIn(str(due.pk), changed)

    def test_run_now_applies_only_to_matching_jobs(self):
        Queue("sync").enqueue({}, delay=60)
        [job] = Job.objects.filter(queue="emails")[:1]
        url = f"{JOBS}?queue=emails"
        self.answer(self.ask("run_now", [job], url, across=True))
        self.assertEqual(self.queue.stats().delayed, 0)
        self.assertEqual(Queue("sync").stats().delayed, 1)

    def test_confirmation_mentions_a_paused_queue(self):
        transitions.pause("default", "emails", by="<b>ada</b>")
        question = self.ask("run_now", Job.objects.all(), JOBS)
        self.assertContains(question, "&lt;b&gt;ada&lt;/b&gt; has paused queue emails")
        question = self.ask("cancel", Job.objects.all(), JOBS)
        self.assertNotContains(question, "has paused")

    def test_inapplicable_action_suggests_the_right_one(self):
        told = self.told(self.ask("retry", Job.objects.all(), JOBS))
        self.assertIn("use “Run now”", told[0])
        told = self.told(self.ask("run_now", dead(), JOBS))
        self.assertIn("use “Retry”", told[0])


class PermissionTests(Asking):
    @tag("lengthy")
    def test_each_action_requires_its_own_permission(self):
        for permission, action in (
            ("retry_job", "retry"),
            ("discard_job", "discard"),
            ("cancel_job", "cancel"),
        ):
            [job] = dead()
            self.client.force_login(staff("view_job", permission, name=permission))
            for asked in ("retry", "discard", "cancel"):
                with self.subTest(permission=permission, action=asked):
                    allowed = 302 if asked == "cancel" else 200
                    response = self.ask(asked, [job], JOBS)
                    self.assertEqual(response.status_code, allowed if asked == action else 403)

    def test_run_now_requires_the_retry_permission(self):
        job = Queue().enqueue({}, delay=60)
        for permission, code in (("retry_job", 200), ("cancel_job", 403)):
            self.client.force_login(staff("view_job", permission, name=f"only {permission}"))
            self.assertEqual(self.ask("run_now", [job], JOBS).status_code, code)

    @tag("lengthy")
    def test_view_only_user_cannot_run_actions(self):
        question = self.ask("retry", dead())
        self.client.force_login(staff("view_job"))
        page = self.client.get(LETTERS)
        for action in ("retry", "discard"):
            self.assertNotContains(page, f'value="{action}"')
        self.assertEqual(self.answer(question).status_code, 403)
        self.assertEqual(self.states(), ["dead"])

    def test_action_permission_without_view_is_refused(self):
        self.client.force_login(staff("retry_job"))
        self.assertEqual(self.ask("retry", dead()).status_code, 403)


class RequestInATransactionTests(AskingMixin, TransactionTestCase):
    @tag("lengthy")
    def test_batches_commit_separately_under_atomic_requests(self):
        jobs, seen = dead(), []

        def look(*args, **kwargs):
            seen.append(connection.in_atomic_block)
            return timeboxed.Portion(changed=0, after=jobs[0].pk, is_over=True)

        with (
            mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True),
            mock.patch.object(timeboxed, "change_for", look),
        ):
            self.answer(self.ask("retry", jobs))
        self.assertEqual(set(seen), {False})

    def test_actions_are_exempt_if_the_decorator_returns_a_new_view_as_in_django_62(self):
        def non_atomic_requests(using):
            return lambda view: decorator(using)(wraps(view)(partial(view)))

        decorator = transaction.non_atomic_requests
        with mock.patch.object(transaction, "non_atomic_requests", non_atomic_requests):
            urls = [
                url
                for model in (Job, BatchRecord)
                for url in site.get_model_admin(model).get_urls()
            ]
        exempt = {url.name for url in urls if compat.non_atomic_aliases(url.callback)}
        names = ("job_changelist", "job_act", "job_payload", "batchrecord_act")
        self.assertLessEqual({f"nobroker_{name}" for name in names}, exempt)
