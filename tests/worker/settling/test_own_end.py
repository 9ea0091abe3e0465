"""A job that cancels or deletes itself ends that way, unless it then fails."""

from contextlib import suppress

from django.db import transaction
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Job, Queue, Snooze, Unique, policy, transitions
from django_nobroker.models import Attempt, Ticket
from django_nobroker.signals import job_dead
from django_nobroker.transitions.unwanted import UNWANTED_DEAD
from tests.support.work import Quiet, fresh, states, work

TAGS = ["locks", "writes"]

ENDINGS = {
    "cancel": lambda jobs: jobs.cancel(),
    "terminate": lambda jobs: jobs.cancel(terminate=True),
    "delete": lambda jobs: jobs.delete(),
    "both": lambda jobs: (jobs.cancel(), jobs.delete()),
    "transitions.delete": transitions.delete,
}


def end_itself(job):
    ENDINGS[job.payload](Job.objects.about(job.subject))


def end_itself_and_fail(job):
    end_itself(job)
    raise ConnectionError("The mailing list is down.")


class OwnEndCases(Quiet):
    @tag("lengthy")
    def test_job_that_then_fails_is_an_ordinary_dead_letter(self):
        heard = []

        def hear(job, **kwargs):
            heard.append(job.pk)

        job_dead.connect(hear)
        self.addCleanup(job_dead.disconnect, hear)
        jobs = [Queue().enqueue(how, subject=how, job_id=how) for how in ENDINGS]
        work(policy(on_dead="alarms")(lambda job: end_itself_and_fail(job)))
        ids = [job.pk for job in jobs]
        self.assertEqual(sorted(heard), ids)
        self.assertCountEqual([job.payload["id"] for job in Queue("alarms").jobs], ids)
        for job in map(fresh, jobs):
            self.assertEqual((job.state, job.job_id, job.attempts), ("dead", job.payload, 1))
            self.assertRegex(job.last_error, "mailing list is down.\n.*cancelled or deleted itself")
            self.assertIn("end_itself_and_fail", Attempt.objects.get(job=job).traceback)
        self.assertFalse(Ticket.objects.filter(state="holding"))
        self.assertEqual(Queue().jobs.retry(), len(jobs))
        self.assertEqual(work(lambda job: None).succeeded, len(jobs))

    def test_job_that_then_fails_is_not_left_out_of_bulk_retries(self):
        jobs = [Queue().enqueue(how, subject=how) for how in ("cancel", "both")]
        work(end_itself_and_fail)
        self.assertEqual(states(*jobs), ["dead", "dead"])
        self.assertFalse(Job.objects.filter(UNWANTED_DEAD))

    def test_job_that_calls_its_own_delete_and_fails_stays_deleted(self):
        def handler(job):
            job.delete()
            raise TimeoutError

        Queue().enqueue("card number")
        work(handler)
        self.assertEqual((Job.objects.count(), Attempt.objects.count()), (0, 0))

    @tag("lengthy")
    def test_atomic_job_whose_own_delete_is_rolled_back_is_retried(self):
        @policy(atomic=True)
        def handler(job):
            job.delete()
            raise TimeoutError

        job = Queue().enqueue(1)
        work(handler, max_jobs=1)
        self.assertEqual((states(job), fresh(job).last_error), (["ready"], "TimeoutError"))

    def test_job_that_then_snoozes_is_dead(self):
        def handler(job):
            end_itself(job)
            raise Snooze(1)

        job = Queue().enqueue("cancel", subject="user:1")
        work(handler)
        self.assertEqual(states(job), ["dead"])

    @tag("lengthy")
    def test_job_that_then_returns_stays_ended_and_its_dependant_does_not_run(self):
        jobs = [Queue().enqueue(how, subject=how) for how in ("cancel", "delete")]
        jobs += [Queue().enqueue("ship", after=job) for job in jobs]
        work(end_itself)
        self.assertEqual(states(*jobs), ["cancelled", None, "cancelled", "cancelled"])

    @tag("lengthy")
    def test_job_that_then_fails_frees_its_line_and_cancels_its_dependant(self):
        def handler(job):
            if job.payload in ENDINGS:
                end_itself_and_fail(job)

        for how in ("cancel", "delete"):
            with self.subTest(how):
                first = Queue().enqueue(how, subject=how, ordered=how)
                jobs = [Queue().enqueue("next", ordered=how), Queue().enqueue("ship", after=first)]
                work(handler)
                work(handler)
                self.assertEqual(states(first, *jobs), ["dead", "done", "cancelled"])

    @tag("lengthy")
    def test_successor_keeps_the_keys_of_a_job_that_deleted_itself_and_failed(self):
        def enqueue(payload):
            unique = Unique(key="poll", until="finished")
            return Queue().enqueue(payload, subject="poll:1", job_id="poll", unique=unique)

        def handler(job):
            if job.payload == "delete":
                end_itself(job)
                enqueue("next")
                raise ValueError

        first = enqueue("delete")
        work(handler)
        work(handler)
        self.assertEqual(states(first, Queue().get("poll")), ["dead", "done"])

    def test_job_that_cancels_only_others_is_retried(self):
        def handler(job):
            Job.objects.exclude(pk=job.pk).cancel()
            raise ValueError

        jobs = [Queue().enqueue(1), Queue("other").enqueue(2)]
        work(handler)
        self.assertEqual(states(*jobs), ["ready", "cancelled"])

    def test_job_that_somebody_else_has_cancelled_stays_cancelled(self):
        def handler(job):
            transitions.cancel(Job.objects.all())
            end_itself_and_fail(job)

        job = Queue().enqueue("cancel", subject="user:1")
        work(handler)
        self.assertEqual(states(job), ["cancelled"])


class InTestCaseTests(OwnEndCases, TestCase):
    pass


class WorkerTests(OwnEndCases, TransactionTestCase):
    def test_cancellation_that_was_rolled_back_does_not_count(self):
        def handler(job):
            with suppress(ConnectionError), transaction.atomic():
                end_itself_and_fail(job)
            transitions.cancel(Job.objects.all())
            raise ValueError

        job = Queue().enqueue("cancel", subject="user:1")
        work(handler)
        self.assertEqual(states(job), ["cancelled"])

    @tag("lengthy")
    def test_async_job_that_then_fails_is_dead(self):
        async def handler(job):
            await Job.objects.about(job.subject).acancel()
            raise ValueError

        job = Queue().enqueue(1, subject="user:1")
        work(handler)
        self.assertEqual(states(job), ["dead"])
