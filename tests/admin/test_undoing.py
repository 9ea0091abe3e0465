"""Undoing a cancellation doesn't run next month's job today."""

from datetime import UTC, datetime, timedelta
from io import StringIO

from django.test import tag

from django_nobroker import Batch, Job, Limit, Queue, Unique, send, task, transitions
from django_nobroker.testing import run_due
from tests.gates.base import admit, elapse
from tests.support.admin_pages import JOBS, PageTestCase
from tests.support.commands import as_json, nobroker
from tests.support.work import Quiet

TAGS = {"locks", "writes"}
DAY = timedelta(days=1)


@task(takes_context=True)
def approve(context):
    context.job.receive("approval", timeout=30 * DAY)


class UndoTests(Quiet, PageTestCase):
    def cancelled(self, **options):
        """Return a job that was due, and one that was scheduled."""
        jobs = [Queue().enqueue(1, delay=days * DAY, **options) for days in (0, 30)]
        transitions.cancel(Queue().jobs)
        return jobs

    def days(self):
        """Return how many days after its enqueue each waiting job is due."""
        jobs = Job.objects.filter(state="ready").order_by("pk")
        return [round((job.due_at - job.created_at) / DAY) for job in jobs]

    def ask(self):
        data = {"action": "retry", "index": 0, "select_across": 1, "_selected_action": 1}
        return self.client.post(JOBS, data)

    @tag("lengthy")
    def test_list_puts_scheduled_jobs_back_and_says_so(self):
        self.cancelled()
        self.cancelled(limit=Limit(9, key="a"))
        question = self.ask()
        self.assertContains(question, "2 cancelled jobs keep their scheduled times")
        self.assertContains(self.confirm(question), "4 jobs")
        self.assertEqual(self.days(), [0, 30, 0, 30])
        self.assertEqual(len(Queue().lease(9)), 2)

    @tag("lengthy")
    def test_page_of_a_job_puts_it_back_and_says_so(self):
        for job, notes in zip(self.cancelled(), (0, 1), strict=True):
            page = self.press(self.client.get(f"{JOBS}{job.pk}/change/"), "Retry")
            self.assertContains(page, "keeps its scheduled time", count=notes)
        self.assertEqual(self.days(), [0, 30])

    @tag("lengthy")
    def test_resumed_batch_keeps_the_times_of_members_and_dependants(self):
        batch = Batch()
        Queue().enqueue(1, delay=30 * DAY, batch=batch)
        Queue().enqueue(2, delay=40 * DAY, after=batch)
        batch.cancel()
        page = self.client.get(f"/admin/nobroker/batchrecord/{batch.id}/change/")
        self.confirm(self.press(page, "Resume"))
        self.assertEqual(self.days(), [30, 40])

    @tag("dialect", "lengthy")
    def test_job_that_was_cancelled_by_its_parent_keeps_its_time(self):
        parent = Queue().enqueue(1)
        Queue().enqueue(2, delay=30 * DAY, after=parent)
        Queue().cancel(parent)
        Queue().lease_one()
        self.assertEqual(self.days(), [])
        self.confirm(self.ask())
        self.assertEqual(self.days(), [0, 30])

    @tag("exhaustive")
    def test_questions_count_the_jobs_that_may_run_twice_or_late(self):
        batch = Batch()
        for payload in (1, 2):
            Queue().enqueue(payload, batch=batch)
        Queue().lease(2)
        for _ in range(2):
            Queue().enqueue(3, unique=Unique())
        Queue().enqueue(4, expires=1, limit=Limit(1))
        elapse(5)
        admit()
        Queue().jobs.cancel()
        page = self.client.get(f"/admin/nobroker/batchrecord/{batch.id}/change/")
        self.assertContains(self.press(page, "Resume"), "2 jobs may have started")
        question = self.ask()
        for text in ("2 jobs may have started", "1 job was merged", "1 job had expired"):
            self.assertContains(question, text)
        said = "2 jobs are ready again. 3 jobs are waiting at their gates."
        self.assertContains(self.confirm(question), said)

    @tag("lengthy")
    def test_backoff_is_not_kept(self):
        Queue().enqueue(1)
        Queue().nack(Queue().lease_one(), delay=2 * DAY)
        Queue().jobs.cancel()
        self.assertNotContains(question := self.ask(), "scheduled time")
        self.confirm(question)
        self.assertEqual(self.days(), [0])

    @tag("lengthy")
    def test_message_for_a_cancelled_job_wakes_it_only_if_it_was_waiting(self):
        results = [
            approve.enqueue(),
            approve.using(run_after=datetime.now(UTC) + 9 * DAY).enqueue(),
        ]
        run_due()
        self.assertEqual(self.days(), [30, 9])
        Queue().jobs.cancel()
        for result in results:
            send(result, "approval", True)
        self.confirm(self.ask())
        self.assertEqual(self.days(), [0, 9])

    def test_python_keeps_times_only_if_asked_and_never_shortens_a_delay(self):
        for options, days in (
            ({}, [0, 0]),
            ({"keep_times": True, "delay": DAY, "spread": 60}, [1, 30]),
            ({"keep_times": True, "delay": 40 * DAY}, [40, 40]),
        ):
            self.cancelled()
            self.assertEqual(Queue().jobs.retry(**options), 2)
            self.assertEqual(self.days(), days)
            Queue().purge()

    def test_command_says_how_many_jobs_were_not_due(self):
        self.cancelled()
        nobroker("retry", "--state", "cancelled", "--yes", stderr=(said := StringIO()))
        self.assertRegex(said.getvalue(), "1 cancelled job .* --undo")
        self.assertEqual(self.days(), [0, 0])

    def test_command_keeps_times_if_asked(self):
        self.cancelled()
        waiting = Queue().enqueue(1, delay=DAY)
        self.assertEqual(as_json("retry", "--undo", "-q", "default", "--yes"), {"retried": 2})
        nobroker("retry", "--undo", str(waiting.pk), "--yes")
        self.assertEqual(self.days(), [0, 30, 1])
