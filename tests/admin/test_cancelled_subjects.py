"""No bulk retry of an operator runs a dead letter that the project's code has cancelled."""

from io import StringIO

from django.db.models import Q
from django.test import tag
from django.urls import reverse

from django_nobroker import Batch, Job, Queue, policy
from django_nobroker.transitions.unwanted import UNWANTED_DEAD
from tests.support.admin_pages import CAUSES, JOBS, LETTERS, PageTestCase, row_buttons
from tests.support.commands import nobroker
from tests.support.work import Quiet, fresh, states, work

TAGS = ["locks"]
NOTE = "1 dead letter is left out, because the site"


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
        self.confirm(question)
        self.assertEqual(states(*self.jobs), ["ready", "dead"])
        self.assertContains(self.press(self.client.get(CAUSES), 'value="retry"'), NOTE)

    @tag("lengthy")
    def test_retry_of_its_batch_leaves_it_out_and_says_so(self):
        url = reverse("admin:nobroker_batchrecord_act", args=[self.batch.id, "retry"])
        question = self.client.post(url)
        self.assertContains(question, NOTE)
        self.confirm(question)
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

    @tag("lengthy")
    def test_its_own_button_retries_it(self):
        self.client.post(LETTERS, row_buttons(self.client.get(LETTERS))["retry", self.cancelled.pk])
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
