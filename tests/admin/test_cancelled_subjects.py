"""No operator's retry runs a job that the project's code has cancelled, unless it has warned."""

from io import StringIO
from unittest import mock

from django.core.management import CommandError
from django.db import transaction
from django.db.models import Q
from django.test import tag
from django.urls import reverse

from django_nobroker import Batch, Job, Queue, policy, transitions
from django_nobroker.transitions.unwanted import UNWANTED, UNWANTED_DEAD
from tests.gates.base import admit
from tests.support.admin.walking import clicks
from tests.support.admin_pages import CAUSES, JOBS, LETTERS, PageTestCase, row_buttons
from tests.support.commands import nobroker
from tests.support.work import Quiet, fresh, states, work

TAGS = ["locks"]
NOTE = "1 dead letter is left out, because the site"
WARNING, MARK = "cancelled by the site&#x27;s code, not by an operator", "<mark>Cancelled by code"
BY_CODE = "cancelled by the site's code, not by an operator"


def warnings_of(*args):
    """Run a verb as a script would; return its standard error."""
    nobroker(*args, "--yes", stderr=(said := StringIO()))
    return said.getvalue()


class CancelledSubjectTests(Quiet, PageTestCase):
    def setUp(self):
        super().setUp()
        with Batch() as self.batch:
            for subject in ("order:1", "order:2"):
                Queue().enqueue(1, subject=subject, batch=self.batch, max_attempts=1)
        self.jobs = [Queue().nack(Queue().lease_one(), error="no luck") for _ in range(2)]
        self.cancelled = self.jobs[1]
        self.assertEqual(Job.objects.about("order:2").cancel(), 0)

    def test_it_stays_a_dead_letter_with_its_error_and_its_page_says_why(self):
        job = fresh(self.cancelled)
        self.assertEqual((job.state, job.last_error, job.metadata), ("dead", "no luck", {}))
        self.assertContains(self.client.get(f"{JOBS}{job.pk}/change/"), "has cancelled it")

    @tag("lengthy")
    def test_retry_all_leaves_it_out_and_says_so(self):
        question = self.press(self.client.get(CAUSES), 'value="retry"')
        self.assertIn(NOTE, question.context["caution"])
        self.assertContains(self.confirm(question), NOTE)
        self.assertEqual(states(*self.jobs), ["ready", "dead"])
        self.assertContains(self.press(self.client.get(CAUSES), 'value="retry"'), NOTE)

    def test_only_the_confirmation_says_how_many_jobs_are_retried(self):
        for query in ("", "?queue=default", "?subject=order:2"):
            labels = [click.label for click in clicks(self.client.get(LETTERS + query))]
            self.assertIn("Retry all…", labels)
        self.assertContains(self.press(self.client.get(LETTERS), "Retry all"), "Retry the job?")

    @tag("lengthy")
    def test_retry_of_its_batch_leaves_it_out_and_says_so(self):
        url = reverse("admin:nobroker_batchrecord_act", args=[self.batch.id, "retry"])
        question = self.client.post(url)
        self.assertContains(question, NOTE)
        self.assertContains(self.confirm(question), NOTE)
        self.assertEqual(states(*self.jobs), ["ready", "dead"])

    @tag("lengthy")
    def test_commands_leave_it_out_and_say_so(self):
        for args in (
            ["dlq", "--requeue"],
            ["retry", "--state", "dead"],
            ["retry", "--restart", "--queue", "default"],
            ["retry", "--batch", self.batch.id],
        ):
            with self.subTest(args):
                nobroker(*args, "--yes", stderr=(said := StringIO()))
                self.assertIn(NOTE, said.getvalue())
                self.assertEqual(states(*self.jobs), ["ready", "dead"])

    def test_commands_warn_if_it_is_named_and_retry_it(self):
        for args in (["retry"], ["retry", "--restart"], ["retry", "--undo"], ["dlq", "--requeue"]):
            with self.subTest(args), transaction.atomic(using="default"):
                self.assertNotIn(BY_CODE, warnings_of(*args, str(self.jobs[0].pk)))
                self.assertIn(f"1 job was {BY_CODE}", warnings_of(*args, str(self.cancelled.pk)))
                self.assertEqual(states(*self.jobs), ["ready", "ready"])
                transaction.set_rollback(True, using="default")

    def assert_asks_first(self, question):
        self.assertContains(question, f"1 job was {WARNING}")
        self.assertEqual(states(*self.jobs), ["dead", "dead"])
        self.confirm(question)
        self.assertEqual(states(*self.jobs), ["dead", "ready"])

    def test_its_row_is_marked_and_its_button_asks_first(self):
        page = self.client.get(LETTERS)
        self.assertContains(page, MARK, count=1)
        self.assertContains(page, ">Retry…<", count=1)
        button = row_buttons(page)["retry", self.cancelled.pk]
        self.assert_asks_first(self.client.post(LETTERS, button))

    def test_retry_of_it_alone_asks_first(self):
        selection = {"action": "retry", "_selected_action": self.cancelled.pk}
        self.assert_asks_first(self.client.post(JOBS, selection))

    def test_its_page_asks_first(self):
        self.assert_asks_first(self.client.post(f"{JOBS}{self.cancelled.pk}/do/retry/"))

    def test_restart_asks_again_if_its_question_had_no_warning(self):
        url = f"{JOBS}{self.cancelled.pk}/do/restart/"
        self.assert_asks_first(self.client.post(url, {"confirmed": "yes"}))

    def test_payload_editor_warns_before_it_retries(self):
        url = f"{JOBS}{self.cancelled.pk}/payload/"
        seen = self.client.get(url).context["edit"].seen
        preview = self.client.post(url, {"payload": "2", "seen": seen, "retry": "yes"})
        self.assertContains(preview, WARNING)
        [click] = [click for click in clicks(preview) if click.label == "Save and retry"]
        self.client.post(click.url, click.data | {"payload": "2"})
        self.assertEqual(states(*self.jobs), ["dead", "ready"])

    @tag("lengthy")
    def test_after_a_retry_by_id_it_is_an_ordinary_job(self):
        nobroker("retry", str(self.cancelled.pk), "--yes")
        Queue().nack(Queue().lease_one())
        nobroker("dlq", "--requeue", "--yes")
        self.assertEqual(states(*self.jobs), ["ready", "ready"])

    def test_retry_in_code_runs_it(self):
        self.assertEqual(Job.objects.about("order:2").retry(), 1)

    def test_its_id_or_its_job_id_names_a_dead_letter_too(self):
        for cancel in (
            lambda job: Queue().cancel(job),
            lambda job: Queue().cancel(job.job_id),
            lambda job: Job.objects.filter(pk__in=[0, job.pk]).cancel(),
            lambda job: Job.objects.filter(Q(job_id=job.job_id) | Q(queue="default")).cancel(),
        ):
            Queue().enqueue(1, job_id=f"charge:{Job.objects.count()}", max_attempts=1)
            job = Queue().nack(Queue().lease_one())
            cancel(job)
            self.assertIn(job, Job.objects.filter(UNWANTED_DEAD))
        self.assertNotIn(self.jobs[0], Job.objects.filter(UNWANTED_DEAD))

    def test_filters_that_do_not_name_it_mark_no_dead_letter(self):
        for condition in (
            Q(),
            Q(subject__startswith="order:"),
            Q(subject__gte="order:1"),
            ~Q(subject="order:3"),
            Q(subject="order:3") | Q(queue="default"),
            Q(subject="order:1", state="ready"),
            Q(pk__in=Job.objects.values("pk")),
            Q(pk__gt=0),
            ~Q(pk=0),
        ):
            Job.objects.filter(condition).cancel()
        self.assertEqual([*Job.objects.filter(UNWANTED_DEAD)], [self.cancelled])

    @tag("lengthy")
    def test_on_dead_job_does_not_mark_its_own_dead_letter(self):
        job = Queue("chain").enqueue(1, subject="chain", max_attempts=1)
        work(policy(on_dead="hooks")(lambda job: 1 / 0), ["chain"])
        stats = work(lambda job: Job.objects.about("chain").cancel(), ["hooks"])
        nobroker("dlq", "--requeue", "--yes")
        self.assertEqual((stats.succeeded, states(job)), (1, ["ready"]))


class CancelledJobTests(Quiet, PageTestCase):
    def ask(self):
        selection = {"action": "retry", "select_across": 1, "_selected_action": 1}
        return self.client.post(JOBS, selection)

    def test_code_marks_what_it_cancels_and_a_retry_removes_the_mark(self):
        plain, owned, running, by_hand = Queue().enqueue_many(range(4))
        Job.objects.filter(pk=owned.pk).update(metadata_text='{"tenant": 7}')
        Job.objects.filter(pk=running.pk).update(priority=1)
        Queue().lease_one()
        transitions.cancel(Job.objects.filter(pk=by_hand.pk))
        Job.objects.exclude(pk=by_hand.pk).cancel(terminate=True)
        self.assertCountEqual(Job.objects.filter(UNWANTED), [plain, owned, running])
        self.assertEqual((fresh(plain).metadata, fresh(owned).metadata), ({}, {"tenant": 7}))
        Job.objects.all().retry()
        transitions.cancel(Job.objects.all())
        self.assertFalse(Job.objects.filter(UNWANTED))

    @mock.patch("django_nobroker.admin.operations.STEP", 0)
    @mock.patch("django_nobroker.transitions.operate.CHUNK", 2)
    def test_confirmation_counts_them_and_holds_for_every_step(self):
        by_hand, _by_both, by_code = jobs = Queue().enqueue_many(range(3))
        transitions.cancel(Job.objects.exclude(pk=by_code.pk))
        Job.objects.exclude(pk=by_hand.pk).cancel()
        question = self.ask()
        self.assertContains(question, f"2 jobs were {WARNING}")
        self.assertContains(question, MARK, count=2)
        self.press(self.confirm(question), 'name="plan"')
        self.assertEqual(states(*jobs), ["ready"] * 3)

    def test_job_that_code_cancels_after_the_question_is_left_alone(self):
        jobs = Queue().enqueue_many(range(2))
        transitions.cancel(Job.objects.all())
        question = self.ask()
        self.assertNotContains(question, WARNING)
        Queue().cancel(jobs[0])
        self.assertContains(self.confirm(question), "1 job was skipped because it changed")
        self.assertEqual(states(*jobs), ["cancelled", "ready"])

    def test_resume_of_a_batch_counts_members_and_dependants(self):
        with Batch() as batch:
            jobs = [Queue().enqueue(1, batch=batch), Queue().enqueue(2, after=batch)]
        batch.cancel()
        url = reverse("admin:nobroker_batchrecord_act", args=[batch.id, "resume"])
        question = self.client.post(url, {"confirmed": "yes"})
        self.assertContains(question, f"2 jobs were {WARNING}")
        self.confirm(question)
        self.assertEqual(states(*jobs), ["ready", "ready"])


class CommandTests(Quiet, PageTestCase):
    def answer(self, reply, *args):
        """Run a verb in a terminal, where `reply` gets what it has printed before its question."""
        said = StringIO()
        with (
            mock.patch("sys.stdin.isatty", return_value=True),
            mock.patch("builtins.input", lambda: reply(said.getvalue())),
        ):
            nobroker(*args, stderr=said)

    def test_warning_comes_before_the_question(self):
        job = Queue().enqueue(1)
        Queue().cancel(job)

        def refuse(said):
            self.assertIn(f"1 job was {BY_CODE}", said)
            return "n"

        with self.assertRaisesMessage(CommandError, "Nothing was changed."):
            self.answer(refuse, "retry", "--state", "cancelled")
        self.assertEqual(states(job), ["cancelled"])

    def test_job_that_code_cancels_during_the_question_is_left_alone(self):
        jobs = Queue().enqueue_many(range(2), delay=60)

        def agree(said):
            Queue().cancel(jobs[0])
            return "y"

        self.answer(agree, "retry", *(str(job.pk) for job in jobs))
        self.assertEqual(states(*jobs), ["cancelled", "ready"])

    def test_warning_counts_the_dependants_that_are_revived(self):
        with Batch() as batch:
            member = Queue().enqueue(1, batch=batch)
        dependant = Queue().enqueue(2, after=batch)
        batch.cancel()
        admit()
        for args, count in (
            (["retry", "--undo", "--batch", batch.id, "--since", "2020-01-01"], "2 jobs were"),
            (["skip", str(member.pk)], "1 job was"),
        ):
            with self.subTest(args), transaction.atomic(using="default"):
                self.assertIn(f"{count} {BY_CODE}", warnings_of(*args))
                self.assertEqual(states(dependant), ["ready"])
                transaction.set_rollback(True, using="default")
        batch.jobs.delete()
        self.assertIn(f"1 job was {BY_CODE}", warnings_of("retry", "--batch", batch.id))
        self.assertEqual(states(dependant), ["ready"])
